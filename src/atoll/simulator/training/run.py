"""`atoll.simulate`: trains a task at several simulated sites, and scores the merged model.

`simulate` checks its arguments, builds a `World` (simulated sites and a syncer on a virtual clock),
schedules the failures, and runs the clock until the run ends, diverges or gets stuck. The world
decides what happens when, and `RunTensors` does the real training and merging.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import cached_property, partial
from typing import Any

from torch import nn

from atoll.core.reasons import ENDED
from atoll.core.settings import (
    JobSettings,
    ProtocolSettings,
    RunSettings,
    SettingsError,
    refuse_unknown,
)
from atoll.simulator.network import SiteSpec
from atoll.simulator.training.own_merger import MergeFunction, OuterFunction
from atoll.simulator.training.site import MEGABIT_BYTES, Failure, SimulatedSite
from atoll.simulator.training.task import Curve, Task, progress_bar
from atoll.simulator.training.tensors import RunTensors
from atoll.simulator.wire import body_sizes
from atoll.simulator.world import Conditions, World
from atoll.syncer.settings import SyncerSettings, settings_from
from atoll.tensors.merge import MergeError
from atoll.tensors.settings import MergeSettings, Merging, OuterSettings
from atoll.tensors.sizes import coding_sizes, encoded_bytes

MERGE_S = 0.2
"""The simulated duration of a merge."""
FOREVER_S = 1e9
"""Stands in for an infinite duration where the clock needs a number."""
MISCOUNT = 50
"""The factor by which a miscounting site overstates its number of samples."""
STUCK_S = 3 * 3600.0
"""A simulation gives up after about this long without a merge. This is longer than any timeout of
the protocol. A run whose sites are all gone has no timeout, and would wait forever."""
TABLES: Mapping[str, Any] = {
    "run": RunSettings,
    "protocol": ProtocolSettings,
    "merge": MergeSettings,
    "outer": OuterSettings,
    "job": JobSettings,
}
KEYS = ("recipe", "uplink", *TABLES)
"""The keys that the `settings` argument may have."""


@dataclass
class Simulation:
    """The result of `simulate`."""

    curve: Curve
    """The shared model's scores. If the training has diverged, the last score is NaN."""
    model: nn.Module = field(repr=False)
    """The final model."""
    why: str
    """Why the run has ended."""
    merging: str
    """The rule and the outer optimizer that the run has used."""
    num_rounds: float
    """How often each fragment was merged, on average."""
    bytes_per_site: float
    """The bytes that a site has sent and received, on average."""
    site_steps: list[int]
    """The steps that each site has taken."""
    status: dict[str, Any] = field(repr=False)
    """The syncer's last status. Its keys may change between versions."""
    _train_data_parallel: Callable[[], Curve] = field(repr=False)

    @cached_property
    def data_parallel(self) -> Curve:
        """The scores of the same task with data-parallel training, which runs on first access.

        Its times are calculated, not simulated: each step takes the slowest site's time for its
        share of the batch, plus an all-reduce in bf16 over the slowest link. There are no failures,
        and every site is present from the start.
        """
        return self._train_data_parallel()


def simulate(
    task: Task,
    sites: int | Sequence[SimulatedSite] = 4,
    *,
    merge: MergeFunction | None = None,
    outer: OuterFunction | None = None,
    settings: Mapping[str, Any] | None = None,
    syncer_failures: Sequence[Failure] = (),
    seed: int = 0,
    num_scores: int = 20,
) -> Simulation:
    """Train a task at several sites, in this process and in simulated time.

    The training, the merges and the codecs are real, and the same code as in a real run decides
    what happens when. The call takes about as long as all sites' steps together, and needs memory
    for all their models. It sets torch's seed; the same seed gives the same run.

    Args:
        task: The training, as it would run on one machine.
        sites: How many equal sites there are, or a description of each.
        merge: Replaces Atoll's merge rule. It is called as `merge(pseudo_gradients, weights, name)`
            for each parameter, or for the rows that a fragment has of it, as in `fc.weight[0:64]`.
            `pseudo_gradients[m]` is the shared model's values minus those of a site, in fp32 on
            the CPU. `weights` has a number for each of these sites. They add up to 1, or to less
            while work is late. It returns one pseudo-gradient. The mean is
            `torch.tensordot(weights, pseudo_gradients, 1)`.
        outer: Replaces Atoll's outer optimizer. It gets a fragment's parameters, and returns a
            torch optimizer, which steps once for each merge of that fragment.
        settings: The tables of a run file, as in `{"protocol": {"H": 50}}` or `{"recipe":
            "paper"}`.
        syncer_failures: When the syncer is `killed`.
        seed: For the model, the order of the samples, and the jitter of the steps.
        num_scores: How often to score the model after its start.

    With `merge` or `outer`, a fine-tune's learning rate isn't scaled, unless `[run] rate_factor`
    says so.
    """
    described = [SimulatedSite()] * sites if isinstance(sites, int) else list(sites)
    if all(site.is_guest for site in described) or not task.steps:
        raise SettingsError("a run needs a step, and a site that isn't a guest: add that")
    _check_own_merging(merge, outer, settings or {})
    named = {_name_of(number): site for number, site in enumerate(described)}
    first = task.first_model(seed)
    run = _settings(task, described, settings or {}, has_own_merging=bool(merge or outer))
    numel = sum(tensor.numel() for tensor in first.parameters() if tensor.requires_grad)
    run = replace(run, protocol=run.protocol.for_model(numel))
    tensors = RunTensors(task, first, named, run, merge, outer)
    world = _make_world(tensors, named, run, seed)
    tensors.world = world
    last_event_s = _schedule_failures(world, named, syncer_failures)
    curve, why = _run_to_end(task, tensors, num_scores, last_event_s)

    def train_data_parallel() -> Curve:
        alone = task.alone(seed, num_scores)
        step_s = _data_parallel_step_s(described, numel)
        return replace(alone, seconds=[steps * step_s for steps in alone.steps])

    core = world.syncer.core
    nodes = world.learners.values()
    return Simulation(
        curve=curve,
        model=tensors.model(),
        why=why,
        merging=_describe_merging(tensors.merging, merge, outer),
        num_rounds=core.state.tally.merges / run.protocol.P,
        bytes_per_site=sum(node.up.num_bytes + node.down.num_bytes for node in nodes) / len(nodes),
        site_steps=list(tensors.steps.values()),
        status=dict(core.status()),
        _train_data_parallel=train_data_parallel,
    )


def _check_own_merging(merge: object, outer: object, tables: Mapping[str, Any]) -> None:
    """Raise SettingsError if the caller's `merge` or `outer` argument can't be used."""
    if merge is not None and not callable(merge):
        fix = 'a rule of Atoll\'s goes into settings={"merge": {"rule": ...}}'
        raise SettingsError(f"merge = {merge!r} isn't a function: {fix}")
    if outer is not None and not callable(outer):
        fix = "write one, as in lambda parameters: torch.optim.SGD(parameters, lr=1)"
        raise SettingsError(f"outer isn't a function: {fix}")
    if outer and "outer" in tables:
        raise SettingsError("both outer and settings have an outer optimizer: remove one")


def _describe_merging(
    usual: Merging, merge: MergeFunction | None, outer: OuterFunction | None
) -> str:
    """Describe the merge rule and the outer optimizer, for `Simulation.merging`."""
    if not merge and not outer:
        return str(usual)
    lr, momentum = usual.settings.outer.lr, usual.settings.outer.momentum
    rule = "your rule" if merge else f'rule = "{usual.settings.rule}"'
    step = "your outer optimizer" if outer else f"outer lr {lr:g} and momentum {momentum:g}"
    return f"merges with {rule}, {step}"


def _name_of(number: int) -> str:
    """The name of the site with this index: a, b, ..., z, za, zb, ..."""
    return "z" * (number // 26) + chr(ord("a") + number % 26)


def _settings(
    task: Task, sites: Sequence[SimulatedSite], tables: Mapping[str, Any], has_own_merging: bool
) -> SyncerSettings:
    """Check the caller's settings, and add the simulation's defaults. `has_own_merging` says
    whether the caller has replaced the merge rule or the outer optimizer.
    """
    for key in tables.keys() - KEYS:
        example = '{"protocol": {"H": 50}}'
        raise SettingsError(f"settings has no {key!r}: use {', '.join(KEYS)}, as in {example}")
    for name, kind in TABLES.items():
        # Unlike a run file, an experiment may set every field, even an internal one.
        unknown = tables.get(name, {}).keys() - {known.name for known in fields(kind)}
        refuse_unknown(kind, dict.fromkeys(unknown), name)
    # A real run has a name, and the digest of its model's layout. Any text will do here.
    run: dict[str, Any] = {"run": "simulated", "layout": "layout"}
    if task.loop == "endless":
        run["budget_steps"] = task.steps  # the other loops tell the syncer their length
    if has_own_merging:
        run["rate_factor"] = 1.0  # don't scale the learning rate
    protocol = {"M": sum(not site.is_guest for site in sites), **tables.get("protocol", {})}
    return settings_from({**tables, "run": {**run, **tables.get("run", {})}, "protocol": protocol})


def _make_world(
    tensors: RunTensors, sites: Mapping[str, SimulatedSite], run: SyncerSettings, seed: int
) -> World:
    """Build the simulated sites and the syncer, with the real sizes of their transfers."""
    specs = [
        SiteSpec(
            name,
            tensors.step_s(name, tensors.script.batch_size(site)),
            link=site.link,
            joins_at_s=site.joins_at_s,
            is_guest=site.is_guest,
        )
        for name, site in sites.items()
    ]
    sizes = tuple(fragment.numel for fragment in tensors.layout.fragments)
    # Every site has the first model already, so its upload and download use the cheapest codec.
    bodies = body_sizes(sizes, run.uplink, run.merge.downlink_codec, initial="int4")
    run_settings = replace(run.run, fragment_sizes=sizes)
    is_any_link_limited = any(spec.link.up_bytes_s or spec.link.down_bytes_s for spec in specs)
    if is_any_link_limited:
        # Given the bytes per round, the syncer adapts the length of the rounds to the links.
        run_settings = replace(run_settings, up_bytes=sum(bodies.up), down_bytes=sum(bodies.down))
        # Given the sizes in other codecs, it may also switch to fewer bits, but only from int4.
        uses_int4 = run.uplink == run.merge.downlink_codec == "int4"
        codings = coding_sizes(lambda codec: encoded_bytes(codec, sum(sizes)))
        run_settings = replace(run_settings, coding_sizes=codings if uses_int4 else {})
    conditions = Conditions(
        seed, merge_s=MERGE_S, sizes=bodies, check=False, is_new_model=tensors.merging.is_new
    )
    return World(run.protocol, run_settings, specs, conditions, tensors)


def _schedule_failures(
    world: World, sites: Mapping[str, SimulatedSite], of_syncer: Sequence[Failure]
) -> float:
    """Put all failures on the clock. Returns the last time at which anything joins or recovers."""
    times_s = [site.joins_at_s for site in sites.values()]

    def schedule(failure: Failure, begin: Callable[[], None], end: Callable[[], None]) -> None:
        world.clock.at(failure.at_s, begin)
        if failure.for_s < math.inf:
            times_s.append(failure.at_s + failure.for_s)
            world.clock.at(times_s[-1], end)

    for name, site in sites.items():
        node = world.learners[name]
        for failure in site.failures:
            set_token_factor = partial(setattr, node, "boast")
            # For each kind of failure: how it begins, and how it ends.
            actions: dict[str, tuple[Callable[[], None], Callable[[], None]]] = {
                "killed": (node.kill, node.revive),
                "cut off": (node.cut_link, node.restore_link),
                "hung": (partial(node.stall, min(failure.for_s, FOREVER_S)), lambda: None),
                "miscounting": (partial(set_token_factor, MISCOUNT), partial(set_token_factor, 1)),
            }
            schedule(failure, *actions[failure.kind])
    for failure in of_syncer:
        if failure.kind != "killed" or failure.for_s == math.inf:
            raise SettingsError('the syncer can only fail as in Failure("killed", at_s, for_s)')
        schedule(failure, world.syncer.kill, world.syncer.start)
    return max(times_s)


def _run_to_end(
    task: Task, tensors: RunTensors, num_scores: int, last_event_s: float
) -> tuple[Curve, str]:
    """Run the simulation, scoring the model at even intervals. Returns the scores, and why the run
    has ended.
    """
    world = tensors.world
    curve = Curve()

    def steps_done() -> float:
        return tensors.num_samples / task.batch_size

    def score() -> float:
        return task.score_of(tensors.model())

    curve.add(steps=0.0, seconds=0.0, score=score())
    try:
        with progress_bar(f"{len(world.learners)} sites") as show:

            def after_merge() -> None:
                steps = steps_done()
                show(steps / task.steps)
                # With 20 scores, score k is due after k / 20 of the steps. The last is added below.
                next_score = len(curve.steps)
                if next_score < num_scores and next_score <= num_scores * steps / task.steps:
                    curve.add(steps, world.clock.now_s, score())

            why = _run_world(world, last_event_s, after_merge)
        final_score = score()
    except MergeError as error:
        why = f"it has diverged: {error}"
        final_score = math.nan
    curve.add(steps_done(), world.clock.now_s, final_score)
    return curve, why


def _run_world(world: World, last_event_s: float, after_merge: Callable[[], None]) -> str:
    """Run the clock until the run ends or is stuck, and return the reason.

    A run doesn't count as idle before `last_event_s`, when the last site joins or recovers.
    """
    num_merges = 0
    idle_since_s = last_event_s
    while True:
        state = world.syncer.core.state  # a restart of the syncer replaces this object
        if state.phase == ENDED:
            return state.why
        if state.tally.merges != num_merges:
            num_merges = state.tally.merges
            idle_since_s = max(last_event_s, world.clock.now_s)
            after_merge()
        has_run_an_action = world.clock.run_one()
        if not has_run_an_action or _is_stuck(world, idle_since_s):
            return f"it can't go on: {world.syncer.core.status()['waiting'] or 'no merges'}"


def _is_stuck(world: World, idle_since_s: float) -> bool:
    """Whether too much time has passed since `idle_since_s` for another merge to be expected."""
    idle_s = world.clock.now_s - idle_since_s
    if idle_s < STUCK_S:  # a shortcut, because this is called after every event
        return False
    step_s = max(node.spec.step_s for node in world.learners.values())
    # With slow steps or links, a healthy round can be long too, so allow for two more rounds.
    round_steps = max(world.settings.H, world.syncer.core.state.needed_steps)
    return idle_s > STUCK_S + 2 * step_s * round_steps


def _data_parallel_step_s(sites: Sequence[SimulatedSite], numel: int) -> float:
    """The duration of a data-parallel step: the computation, then a ring all-reduce in bf16."""
    M = len(sites)
    mbit_s = min(min(site.up_mbit_s, site.down_mbit_s) for site in sites)
    ring_s = 2 * (M - 1) / M * encoded_bytes("bf16", numel) / (mbit_s * MEGABIT_BYTES)
    latency_s = 2 * (M - 1) * max(site.latency_s for site in sites)
    return max(site.step_s for site in sites) / M + ring_s + latency_s
