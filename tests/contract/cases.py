"""Draws a job and its bad luck from a seed. Sites are numbers here, and only get names later."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from typing import Literal, get_args

from atoll.core.job import Data, Job, RunRules, assign
from atoll.core.placeholders import NO_PLACEHOLDERS, fill_placeholders
from atoll.core.plans import Plan
from atoll.core.settings import DataSetting

MAX_AWAY_S, MAX_ALONE_S, MAX_HELD_S = 120.0, 1800.0, 3600.0
"""The defaults, which the simulated runs keep."""
H = 8
"""Fewer steps between syncs than usual make the runs short."""
FOR_EVER_S = 1e9
NEVER_S = 6 * MAX_HELD_S
"""Later than any run ends. But a run without any site waits, so even this site has to come."""

Way = Literal[
    "trainer",
    "sliced",
    "marked",
    "stream",
    "own",
    "own_loop",
    "shards",
    "non_iid",
    "rl_trainer",
    "rl_loop",
]
LOOPS: tuple[Way, ...] = ("sliced", "marked", "own_loop", "rl_loop")
OWN_DATA: tuple[Way, ...] = ("own", "own_loop", "shards", "non_iid")

LoaderKind = Literal[
    "sampler",  # one DataLoader with a sampler
    "paired",  # two of them, zipped, of which only the first may prefetch
    "stream",  # an IterableDataset. A marked loop counts its steps, and others end with their data
]
"""What a plain loop reads."""
Bug = Literal["ignores_sampler", "cannot_be_divided", "always_crashes", "hangs"]
"""What is wrong with the script at every site."""
FaultKind = Literal[
    "kill",  # SIGKILL. The supervisor starts the command again
    "error",  # an exception
    "caught_error",  # the script catches it, and exits with 1
    "preempt",  # SIGTERM. The scheduler starts the site again after `for_s`
    "lose",  # the machine is gone for good
    "replace",  # the same, but after `for_s` the user repeats `up` with another machine
    "cut",  # the site's link is down for `for_s`
    "syncer",  # the syncer is dead for `for_s`
    "evaluate",  # every site evaluates for `for_s`, with forward passes
    "pause",  # the same without any sign of life
    "down",  # `atoll down`, or a limit on cost or time
]


@dataclass(frozen=True)
class Fault:
    kind: FaultKind
    site: int
    at_s: float
    for_s: float = 0.0


@dataclass(frozen=True)
class Machine:
    comes_s: float
    is_queued: bool
    """Whether it waits in a queue until then. Otherwise it is loading."""
    sample_s: float
    batch_size: int
    num_samples: int
    dataset: int = 0
    num_prefetched: int = 0
    quits_at: float = 0.0
    """The share of the length at which only this machine's script exits with 0; 0 if it doesn't."""


@dataclass(frozen=True)
class Case:
    """One command under `atoll up`. Its config has `epochs` over a site's dataset."""

    seed: int
    way: Way
    machines: tuple[Machine, ...]
    epochs: int
    accumulation: int = 1
    counts_steps: bool = False
    """Whether the config gives its length in steps."""
    has_steps_option: bool = False
    """Whether the user has passed that length as `--steps`."""
    is_countable: bool = True
    """Whether Atoll can read a loop's length."""
    is_declared: bool = True
    """Whether own data is declared with `--data`. Otherwise the commands name it."""
    loader: LoaderKind = "sampler"
    sorts_batches: bool = False
    """Whether the sampler sorts each batch, so that a position in it stands for a class."""
    marks_batch: bool = False
    waits_for_model: bool = True
    """Whether a loop's last lines use the model, so that they wait for the run's end."""
    stops_at: float = 0.0
    """The share of the length at which the script stops early by itself; 0 if it doesn't."""
    bug: Bug | None = None
    faults: tuple[Fault, ...] = ()

    @property
    def M(self) -> int:  # noqa: N802
        return len(self.machines)

    @property
    def data(self) -> DataSetting:
        settings: dict[Way, DataSetting] = {"non_iid": "non-iid", "shards": "iid"}
        is_own = self.way in OWN_DATA and self.is_declared
        return settings.get(self.way, "own" if is_own else "auto")

    @property
    def is_troubled(self) -> bool:
        """Whether it has several sites and several troubles, as most jobs that found a bug had."""
        num_late_or_quitting = sum((m.comes_s > 5) + (m.quits_at > 0) for m in self.machines)
        return self.M > 1 and len(self.faults) + num_late_or_quitting + (self.stops_at > 0) > 1

    def steps_of(self, machine: Machine) -> int:
        """The optimizer steps of this machine's config, without Atoll."""
        return self.epochs * machine.num_samples // (machine.batch_size * self.accumulation)

    def plan_of(self, machine: Machine) -> Plan:
        size, steps, marks = machine.batch_size, self.steps_of(machine), NO_PLACEHOLDERS
        if self.way == "marked" and self.M > 1:
            command = f"{size} {{length:{steps}}}"
            if self.marks_batch:
                command = f"{{batch:{size}}} {{length:{steps}}}"
            command, marks = fill_placeholders(command, self.M)
            size, steps = map(int, command.split())
        source = "" if self.is_declared else f"source{machine.dataset}"
        num_samples = machine.num_samples
        data = Data(
            size, num_samples // size, num_samples, "indexed", f"d{machine.dataset}", source=source
        )
        if self.way == "stream":
            data = Data(size, order="stream")
        if self.loader == "stream":
            data = Data(size, order="begun_stream", source=source, sketch=(1.0 + machine.dataset,))
        if self.loader == "paired":
            data = replace(data, num_loaders=2)
        if self.bug == "cannot_be_divided":
            data = Data()
        job = Job(data, self.accumulation, epochs=self.epochs, replicas=1)
        if self.way in LOOPS:
            job = replace(job, epochs=0, steps=steps * self.is_countable, ends_itself=True)
        elif self.counts_steps:
            job = replace(job, epochs=0, steps=steps)
        if self.way in ("rl_trainer", "rl_loop"):
            job = replace(job, training="reinforcement")
        return Plan(
            job, assign(job, RunRules(self.M, has_length=self.has_steps_option, placeholders=marks))
        )

    def loop_steps(self, machine: Machine) -> int:
        """The steps that a plain loop really takes."""
        steps = replace(self, is_countable=True).plan_of(machine).job.steps
        return round(steps * (machine.quits_at or self.stops_at or 1))


def case_of(seed: int) -> Case:
    return with_more_trouble(with_any_loader(draw(seed)))


def with_any_loader(case: Case) -> Case:
    """Let a plain loop read any kind of loader. This has dice of its own, so that the seeds which
    have found bugs keep their meaning.
    """
    loader = random.Random(f"loader {case.seed}").choice(get_args(LoaderKind))
    if case.way not in LOOPS or case.bug in ("ignores_sampler", "cannot_be_divided"):
        return case
    if loader == "stream":  # with other batch sizes, the sites would be stopped for their orders
        size = case.machines[0].batch_size
        case = replace(case, machines=tuple(replace(m, batch_size=size) for m in case.machines))
    return replace(case, loader=loader)


def with_more_trouble(case: Case) -> Case:
    """Add a long outage in the middle, a trainer that stops early alone, or sorted batches."""
    dice = random.Random(f"trouble {case.seed}")
    if case.bug:
        return case
    first, machines, faults = case.machines[0], list(case.machines), list(case.faults)
    length_s = case.epochs * first.num_samples * first.sample_s / case.M
    if dice.random() < 0.15 and not any(fault.kind == "syncer" for fault in faults):
        at_s, for_s = (dice.uniform(0.2, 0.6) * length_s for _ in range(2))
        faults.append(Fault("syncer", 0, 10 + at_s, for_s))
    if dice.random() < 0.08 and case.way not in LOOPS and not case.stops_at:
        number = dice.randrange(case.M)
        machines[number] = replace(machines[number], quits_at=dice.choice([0.3, 0.7]))
    faults.sort(key=lambda fault: fault.at_s)
    sorts = dice.random() < 0.3
    return replace(case, machines=tuple(machines), faults=tuple(faults), sorts_batches=sorts)


def draw(seed: int) -> Case:
    dice = random.Random(f"case {seed}")
    way: Way = dice.choice([*get_args(Way), "trainer", "sliced", "sliced", "marked"])
    is_loop = way in LOOPS
    M = dice.choice([1, 2, 2, 2, 3, 4])
    epochs, accumulation = dice.choice([1, 1, 2]), 1 if is_loop else dice.choice([1, 2, 4])
    # From runs that are over before any timeout to runs that outlast all of them.
    alone_s = dice.choice([150.0, 600.0, 600.0, 3000.0, 9000.0])
    num_samples = 48 * dice.choice([120, 180, 240]) // epochs
    counts_steps = way in ("stream", "shards") or (
        way in ("trainer", "non_iid") and dice.random() < 0.3
    )
    # With a length in steps, another batch size would ask for another length.
    may_differ = way in ("trainer", "sliced", "own", "rl_trainer") and not counts_steps
    has_unlike_batches = may_differ and dice.random() < 0.25
    machines = []
    for number in range(M):
        is_smaller = way in ("own", "non_iid") and not counts_steps and dice.random() < 0.3
        machine = Machine(
            comes_s=5 * dice.random() if dice.random() < 0.65 else _late_s(dice),
            is_queued=dice.random() < 0.5,
            sample_s=alone_s / (epochs * num_samples) * dice.choice([1, 1, 1, 1.5, 3]),
            batch_size=(48 // accumulation) // (dice.choice([1, 2]) if has_unlike_batches else 1),
            num_samples=num_samples // (1 + is_smaller),
            dataset=number if way in OWN_DATA else 0,
            num_prefetched=dice.choice([0, 0, 2]),
        )
        machines.append(machine)
    first = dice.randrange(M)
    machines[first] = replace(machines[first], comes_s=min(machines[first].comes_s, 5.0))
    case = Case(
        seed,
        way,
        tuple(machines),
        epochs,
        accumulation,
        counts_steps,
        has_steps_option=counts_steps and dice.random() < 0.3,
        is_countable=not is_loop or dice.random() < 0.75,
        is_declared=way not in ("own", "own_loop") or dice.random() < 0.7,
        marks_batch=M in (2, 4) and dice.random() < 0.4,
        waits_for_model=dice.random() < 0.5,
        stops_at=dice.choice([0.4, 0.7]) if dice.random() < 0.08 else 0.0,
    )
    if dice.random() < 0.08:
        return _with_bug(case, dice)
    num_faults = dice.choice([0, 1, 1, 2, 3])
    faults = [_fault(dice, M, alone_s / M) for _ in range(num_faults)]
    if is_loop and not case.stops_at and dice.random() < 0.08:
        number = dice.randrange(M)
        machines[number] = replace(machines[number], quits_at=dice.choice([0.3, 0.7]))
    faults.sort(key=lambda fault: fault.at_s)
    return replace(case, machines=tuple(machines), faults=tuple(faults))


def _late_s(dice: random.Random) -> float:
    limit_s = dice.choice([MAX_AWAY_S, MAX_AWAY_S, MAX_HELD_S])
    return dice.choice([dice.uniform(10, 600), _near(dice, limit_s), 2 * MAX_HELD_S, NEVER_S])


def _near(dice: random.Random, limit_s: float) -> float:
    return limit_s * dice.choice([0.8, 0.97, 1.03, 1.3])


def _fault(dice: random.Random, M: int, length_s: float) -> Fault:
    kind: FaultKind = dice.choice([*get_args(FaultKind), "kill", "replace"])
    for_s = dice.choice([dice.uniform(5, 60), _near(dice, MAX_AWAY_S), dice.uniform(200, 900)])
    if kind in ("evaluate", "pause"):
        for_s = dice.choice([_near(dice, MAX_HELD_S), 2.5 * MAX_HELD_S, for_s])
    elif dice.random() < 0.1:
        for_s = _near(dice, MAX_ALONE_S if kind in ("cut", "syncer") else MAX_HELD_S)
    return Fault(kind, dice.randrange(M), 10 + dice.uniform(0, 1.2) * length_s, for_s)


def _with_bug(case: Case, dice: random.Random) -> Case:
    """Its sites all come soon, because some bugs only show when two sites meet."""
    bugs: list[Bug] = ["always_crashes", "hangs"]
    if case.M > 1 and case.way in ("trainer", "sliced", "marked"):
        bugs += ["ignores_sampler", "ignores_sampler"]
    if case.M > 1 and case.way == "sliced":
        bugs.append("cannot_be_divided")
    first = case.machines[0]
    machines = tuple(
        replace(first, comes_s=3 * dice.random(), dataset=each.dataset) for each in case.machines
    )
    return replace(case, machines=machines, stops_at=0.0, bug=dice.choice(bugs))
