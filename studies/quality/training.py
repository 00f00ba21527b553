"""A whole training run in virtual time: real gradients and merges, simulated speeds and failures.

Atoll's real cores make all decisions. The same settings always give the same numbers. When a
learner is interrupted only depends on its name and the seed, so all methods have the same
interruptions.
"""

from __future__ import annotations

import functools
import random
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from atoll.core import events as ev
from atoll.core.reasons import ENDED
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.demo.trainer.data import Sources
from atoll.demo.trainer.settings import TrainSettings
from atoll.simulator.learner_node import LearnerNode
from atoll.simulator.network import Island, Link
from atoll.simulator.wire import body_sizes
from atoll.simulator.world import Conditions, World
from atoll.tensors.settings import Codec, MergeSettings
from atoll.tensors.sizes import coding_sizes, encoded_bytes
from judging import HeldOut, glance, judge, part_of
from tensors import GONE, Restart, TensorPayload, TensorSettings

FaultKind = Literal["none", "pause", "kill", "cut"]


@dataclass(frozen=True, slots=True)
class Faults:
    """How often each learner is interrupted, how, and for how long."""

    kind: FaultKind = "none"
    """pause: chips fail, and the learner pauses to continue without them, and again when they are
    back. kill: its process dies, and a new one joins. cut: its connection breaks."""
    mtbf_s: float = 300.0
    """Mean time between two interruptions of one learner."""
    down_s: float = 12.0
    """How long an interruption lasts."""
    return_s: float = 120.0
    """Mean time until failed chips are back, for `pause`."""

    def __post_init__(self) -> None:
        if self.kind not in ("none", "pause", "kill", "cut"):
            raise ValueError(f"faults are {self.kind!r}: use none, pause, kill or cut")
        for name in ("mtbf_s", "down_s", "return_s"):
            if not 0 < getattr(self, name) < float("inf"):
                raise ValueError(f"faults {name} is {getattr(self, name)}: use seconds above 0")

    def pauses(self, dice: random.Random, until_s: float) -> list[tuple[float, float]]:
        """The start and length of every interruption of one learner."""
        found: list[tuple[float, float]] = []
        at_s = 0.0
        while self.kind != "none":
            at_s += dice.expovariate(1 / self.mtbf_s)
            if at_s > until_s:
                break
            found.append((at_s, self.down_s))
            if self.kind == "pause":
                found.append((at_s + dice.expovariate(1 / self.return_s), self.down_s))
        return sorted(found)


def learner_mtbf_s(num_chips: int, num_learners: int, mtbi_years: float = 1.0) -> float:
    """Mean time between interruptions of one of `num_learners` equal islands."""
    return mtbi_years * 365.25 * 86_400 * num_learners / num_chips


def dice_of(seed: int, learner: str) -> random.Random:
    """The random numbers for the interruptions of one learner."""
    return random.Random(f"{seed}/{learner}")


def interrupt(world: World, faults: Faults, seed: int, until_s: float) -> list[float]:
    """Schedule all interruptions of a run. Returns their times."""
    times: list[float] = []
    for node in world.learners.values():
        for at_s, down_s in faults.pauses(dice_of(seed, node.name), until_s):
            world.clock.after(at_s, functools.partial(_strike, node, faults.kind, down_s))
            times.append(world.clock.now_s + at_s)
    return times


def _strike(node: LearnerNode, kind: FaultKind, down_s: float) -> None:
    clock = node.world.clock
    match kind:
        case "pause":
            node.stall(down_s)
        case "kill":
            node.kill()
            clock.after(down_s, node.revive)
        case "cut":
            node.cut_link()
            clock.after(down_s, node.mend_link)
        case "none":
            pass


class TrainingStalled(RuntimeError):
    """A simulated run is stuck."""


@dataclass(frozen=True, slots=True)
class Context:
    """Speed, links and failures of the learners."""

    step_s: float = 1.0
    """A step of a learner, on average."""
    step_jitter: float = 0.05
    """A step is up to this share longer or shorter."""
    slow_share: float = 0.0
    """The share of learners that are slower."""
    slow_factor: float = 1.0
    """Their steps take this many times as long."""
    delay_s: float = 0.05
    """The one-way delay of a message."""
    model_transfer_s: float = 12.0
    """The time to send the whole model in bf16 over a learner's link."""
    faults: Faults = field(default_factory=Faults)
    restart: Restart = field(default_factory=Restart)
    apart_s: float = 0.0
    """In the middle of the run, no learner can reach the syncer for this long."""
    sets_pace: bool = False
    """Whether rounds grow until the links keep up. Most stored results have fixed rounds."""
    sets_bits: bool = False
    """Whether the run may also use fewer bits than int4."""

    def __post_init__(self) -> None:
        if not 0 <= self.slow_share <= 1 or self.slow_factor < 1:
            raise ValueError("slow_share must be from 0 to 1, and slow_factor 1 or more")
        if not (self.step_s > 0 and self.model_transfer_s > 0 and self.delay_s >= 0):
            raise ValueError("step_s and model_transfer_s must be above 0, delay_s 0 or more")

    def step_s_of(self, number: int, num_learners: int) -> float:
        """The step time of one learner. The last ones are the slow ones."""
        is_slow = number >= num_learners - round(self.slow_share * num_learners)
        return self.step_s * (self.slow_factor if is_slow else 1.0)

    def bytes_s(self, num_params: int) -> float:
        """The rate of a learner's link, in each direction."""
        return 2 * num_params / self.model_transfer_s


@dataclass(frozen=True, slots=True)
class TrainingSettings:
    """The settings of a training run, for all methods."""

    train: TrainSettings
    """Here `batch_size` is that of all learners together."""
    protocol: ProtocolSettings = field(default_factory=ProtocolSettings)
    merge: MergeSettings = field(default_factory=MergeSettings)
    uplink: Codec = "bf16"
    context: Context = field(default_factory=Context)
    warm_steps: int = 0
    """Steps of data-parallel training before the run. Their tokens count as merged."""
    num_looks: int = 8
    """The number of evaluations. The last one is after the end of the run."""
    judged_on: HeldOut = "all"
    """The part of the held-out text for evaluations."""

    def __post_init__(self) -> None:
        if self.num_looks < 1 or self.warm_steps < 0:
            raise ValueError("num_looks must be 1 or more, warm_steps 0 or more")
        if self.warm_tokens >= self.train.budget_tokens:
            raise ValueError("warm_steps use up the budget: lower them, or raise budget_tokens")

    @property
    def warm_tokens(self) -> int:
        """Tokens that were trained before the run."""
        return self.warm_steps * self.train.step_tokens

    def looks(self) -> list[int]:
        """After how many trained tokens the model is evaluated."""
        rest = self.train.budget_tokens - self.warm_tokens
        count = self.num_looks
        return [self.warm_tokens + rest * number // count for number in range(1, count + 1)]


@dataclass(frozen=True, slots=True)
class Look:
    """An evaluation of the merged model."""

    tokens: int
    """Tokens trained by all learners together."""
    merged_tokens: int
    time_s: float
    """Virtual time since the learners' first step."""
    loss: float
    """Held-out loss in nats per token."""
    by_stretch: tuple[float, ...] = ()
    """For the last evaluation: the loss in each part of the text."""


@dataclass(frozen=True, slots=True)
class TrainingResult:
    """The result of a run. Bytes are those of fragments, for all learners together."""

    looks: tuple[Look, ...]
    trained_tokens: int
    merged_tokens: int
    time_s: float
    goodput: float
    """Merged tokens, as a share of what all learners could have trained in this time."""
    participation: float
    """Learners merged / learners live, over all rounds."""
    up_bytes: int
    down_bytes: int
    merges: int
    interruptions: int = 0
    diverged: str = ""
    """If the run diverged: why it had to stop."""

    @property
    def loss(self) -> float:
        """The final loss. Infinite if the run diverged."""
        return float("inf") if self.diverged else self.looks[-1].loss


def simulate_training(
    settings: TrainingSettings, sources: Sources
) -> Iterator[Look | TrainingResult]:
    """Simulate a run. Yields evaluations, and at the end the result."""
    run = _Run(settings, sources)
    looks: list[Look] = []
    diverged = ""
    try:
        for tokens in settings.looks():
            run.advance(tokens)
            looks.append(run.look())
            yield looks[-1]
        run.finish()
        looks[-1] = run.last_look()
    except GONE as error:
        diverged = str(error)
    yield run.result(tuple(looks), diverged)


class _Run:
    """A simulated run with real tensors."""

    def __init__(self, settings: TrainingSettings, sources: Sources):
        self.settings = settings
        protocol = settings.protocol
        numbers = TensorSettings(
            settings.train,
            protocol.M,
            protocol.P,
            settings.merge,
            settings.uplink,
            settings.warm_steps,
            settings.context.restart,
        )
        self.payload = TensorPayload(numbers, sources)
        self.text = part_of(sources.held_out, settings.judged_on)
        self.world = _world(settings, self.payload)
        self.interruptions: list[float] = []
        self.began_s = 0.0
        self._begin()

    def _begin(self) -> None:
        first = self.settings.warm_tokens
        self._until(lambda: self.payload.trained_tokens > first)
        self.began_s = self.world.clock.now_s - self.settings.context.step_s
        faults, seed = self.settings.context.faults, self.settings.train.seed
        self.interruptions = interrupt(self.world, faults, seed, self._longest_s())
        if self.settings.context.apart_s:
            self._cut_all_links()

    def _cut_all_links(self) -> None:
        clock, context = self.world.clock, self.settings.context
        middle_s = self.settings.train.num_steps * context.step_s / 2
        for node in self.world.learners.values():
            clock.after(middle_s, node.cut_link)
            clock.after(middle_s + context.apart_s, node.mend_link)

    def advance(self, tokens: int) -> None:
        """Simulate until this many tokens are trained."""
        self._until(lambda: self.payload.trained_tokens >= tokens)

    def finish(self) -> None:
        """Simulate until every fragment has had its last round.

        The last rounds begin when the budget is trained, not when it is merged. So all methods
        train the same number of tokens.
        """
        budget, syncer = self.settings.train.budget_tokens, self.world.syncer
        trained = budget - self.settings.warm_tokens
        self._until(lambda: syncer.core.state.trained >= trained)
        syncer.tell(ev.StopAsked(f"{budget} tokens are trained"))
        self._until(self._has_ended)

    def look(self) -> Look:
        """Evaluate the merged model on a few windows."""
        now_s = self.world.clock.now_s - self.began_s
        loss = glance(self.payload.published(), self.settings.train, self.text)
        return Look(self.payload.trained_tokens, self.payload.merged_tokens(), now_s, loss)

    def last_look(self) -> Look:
        """Evaluate the final model on the whole text."""
        found = judge(self.payload.published(), self.settings.train, self.text)
        now_s = self.world.clock.now_s - self.began_s
        tokens, merged = self.payload.trained_tokens, self.payload.merged_tokens()
        return Look(tokens, merged, now_s, found.loss, found.by_stretch)

    def result(self, looks: tuple[Look, ...], diverged: str) -> TrainingResult:
        time_s = looks[-1].time_s if looks else self.world.clock.now_s - self.began_s
        nodes = list(self.world.learners.values())
        settings = self.settings
        share = settings.train.step_tokens // settings.protocol.M
        able = sum(time_s / node.island.step_s * share for node in nodes)
        merged = self.payload.merged_tokens()
        tally = self.world.syncer.core.state.tally
        return TrainingResult(
            looks,
            self.payload.trained_tokens,
            merged,
            time_s,
            (merged - settings.warm_tokens) / able,
            tally.learners_merged / max(1, tally.learners_live),
            sum(node.wire.up.num_bytes for node in nodes),
            sum(node.wire.down.num_bytes for node in nodes),
            tally.merges,
            sum(at_s <= self.world.clock.now_s for at_s in self.interruptions),
            diverged,
        )

    def _has_ended(self) -> bool:
        return self.world.syncer.core.state.phase == ENDED

    def _until(self, done: Callable[[], bool]) -> None:
        if not self.world.run_until(done, self._longest_s()):
            words = self.world.syncer.core.status()["waiting"] or "there are no more merges"
            raise TrainingStalled(f"the simulated run is stuck: {words}")

    def _longest_s(self) -> float:
        settings = self.settings
        steps = settings.train.num_steps * settings.context.slow_factor
        return 1_000.0 + 10 * steps * settings.context.step_s


def _world(settings: TrainingSettings, payload: TensorPayload) -> World:
    protocol, context = settings.protocol, settings.context
    numels = tuple(each.numel for each in payload.layout.fragments)
    rate = context.bytes_s(sum(numels))
    link = Link(context.delay_s, up_bytes_s=rate, down_bytes_s=rate)
    base = Island("", context.step_s, context.step_jitter, link)
    islands = [
        replace(base, name=f"island-{number}", step_s=context.step_s_of(number, protocol.M))
        for number in range(protocol.M)
    ]
    run = RunSettings(
        run="simulated",
        layout="layout",
        budget_tokens=10**15,  # `finish` ends it
        initialise_s=1_000.0 + 10 * context.model_transfer_s,
        fragment_sizes=numels,
    )
    sizes = body_sizes(payload.layout.fragments, settings.uplink, settings.merge.downlink_codec)
    if context.sets_pace:
        run = replace(run, up_bytes=sum(sizes.up), down_bytes=sum(sizes.down))
    if context.sets_bits:
        run = replace(
            run, coding_sizes=coding_sizes(lambda codec: encoded_bytes(codec, sum(numels)))
        )
    conditions = Conditions(seed=settings.train.seed, sizes=sizes, check=False, is_new_model=True)
    return World(protocol, run, islands, conditions, payload)
