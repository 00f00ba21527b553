"""`atoll.simulate`: trains a task at several simulated sites, and scores the merged model.

`simulate` checks its arguments, builds a `World` (simulated sites and a syncer on a virtual clock),
schedules the failures, and runs the clock until the run ends, diverges or gets stuck. The world
decides what happens when, and `RunTensors` does the real training and merging.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from typing import Any

from torch import nn

from atoll.core.job_settings import JobSettings
from atoll.core.setting_keys import refuse_unknown
from atoll.core.settings import ProtocolSettings, RunSettings, SettingsError
from atoll.simulator.training.make_world import make_world, schedule_failures
from atoll.simulator.training.own_merger import MergeFunction, OuterFunction
from atoll.simulator.training.run_world import run_to_end
from atoll.simulator.training.site import MEGABIT_BYTES, Failure, SimulatedSite
from atoll.simulator.training.task import Curve, Task
from atoll.simulator.training.tensors import RunTensors
from atoll.syncer.settings import SyncerSettings, settings_from
from atoll.tensors.settings import MergeSettings, Merging, OuterSettings
from atoll.tensors.sizes import encoded_bytes

TABLES: Mapping[str, Any] = {
    "run": RunSettings,
    "protocol": ProtocolSettings,
    "merge": MergeSettings,
    "outer": OuterSettings,
    "job": JobSettings,
}
"""The class that holds each table of the `settings` argument."""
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
    site_list = [SimulatedSite()] * sites if isinstance(sites, int) else list(sites)
    if all(site.is_guest for site in site_list) or not task.steps:
        raise SettingsError("a run needs a step, and a site that isn't a guest: add that")
    _check_own_merging(merge, outer, settings or {})
    sites_by_name = {_site_name(number): site for number, site in enumerate(site_list)}
    first_model = task.first_model(seed)
    all_settings = _complete_settings(
        task, site_list, settings or {}, has_own_merging=bool(merge or outer)
    )
    numel = sum(tensor.numel() for tensor in first_model.parameters() if tensor.requires_grad)
    # The number of fragments, P, depends on the size of the model.
    all_settings = replace(all_settings, protocol=all_settings.protocol.for_model(numel))
    tensors = RunTensors(task, first_model, sites_by_name, all_settings, merge, outer)
    world = make_world(tensors, sites_by_name, all_settings, seed)
    tensors.world = world  # each needs the other, so this can only be set afterwards
    last_recovery_s = schedule_failures(world, sites_by_name, syncer_failures)
    curve, why = run_to_end(task, tensors, num_scores, last_recovery_s)

    def train_data_parallel() -> Curve:
        alone = task.alone(seed, num_scores)  # one machine gets the same scores, at other times
        step_s = _data_parallel_step_s(site_list, numel)
        return replace(alone, seconds=[steps * step_s for steps in alone.steps])

    core = world.syncer.core
    nodes = world.learners.values()
    return Simulation(
        curve=curve,
        model=tensors.shared.model(),
        why=why,
        merging=_describe_merging(tensors.shared.merging, merge, outer),
        num_rounds=core.state.tally.merges / all_settings.protocol.P,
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


def _site_name(number: int) -> str:
    """The name of the site with this index: a, b, ..., z, za, zb, ..."""
    return "z" * (number // 26) + chr(ord("a") + number % 26)


def _check_keys(tables: Mapping[str, Any]) -> None:
    """Raise SettingsError if the caller's settings have an unknown table or key."""
    for key in tables.keys() - KEYS:
        example = '{"protocol": {"H": 50}}'
        raise SettingsError(f"settings has no {key!r}: use {', '.join(KEYS)}, as in {example}")
    for name, kind in TABLES.items():
        # Unlike a run file, an experiment may set every field, even an internal one.
        unknown = tables.get(name, {}).keys() - {known.name for known in fields(kind)}
        # `refuse_unknown` would also refuse internal fields, so give it only the unknown keys.
        refuse_unknown(kind, dict.fromkeys(unknown), name)


def _complete_settings(
    task: Task, sites: Sequence[SimulatedSite], tables: Mapping[str, Any], has_own_merging: bool
) -> SyncerSettings:
    """Check the caller's settings, and add the simulation's defaults. `has_own_merging` says
    whether the caller has replaced the merge rule or the outer optimizer.
    """
    _check_keys(tables)
    # A real run has a name, and the digest of its model's layout. Any text will do here.
    run: dict[str, Any] = {"run": "simulated", "layout": "layout"}
    if task.loop == "endless":
        run["budget_steps"] = task.steps  # the other loops tell the syncer their length
    if has_own_merging:
        run["rate_factor"] = 1.0  # don't scale the learning rate
    # M is the number of sites that the run expects, without guests.
    protocol = {"M": sum(not site.is_guest for site in sites), **tables.get("protocol", {})}
    return settings_from({**tables, "run": {**run, **tables.get("run", {})}, "protocol": protocol})


def _data_parallel_step_s(sites: Sequence[SimulatedSite], numel: int) -> float:
    """The duration of a data-parallel step: the computation, then a ring all-reduce in bf16.

    With n sites, the ring takes 2 * (n - 1) hops, each with 1 / n of the gradients.
    """
    num_sites = len(sites)
    mbit_s = min(min(site.up_mbit_s, site.down_mbit_s) for site in sites)
    ring_s = (
        2 * (num_sites - 1) / num_sites * encoded_bytes("bf16", numel) / (mbit_s * MEGABIT_BYTES)
    )
    latency_s = 2 * (num_sites - 1) * max(site.latency_s for site in sites)
    return max(site.step_s for site in sites) / num_sites + ring_s + latency_s
