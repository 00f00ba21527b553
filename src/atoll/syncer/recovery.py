"""Restores a run from its log: first the newest snapshot, then every later fact."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any

import msgspec

from atoll.core import events as ev
from atoll.core.plans import plan_of_0_5
from atoll.core.settings import RunSettings
from atoll.core.syncer.core import SyncerCore
from atoll.core.syncer.length import Length, WholeLoops
from atoll.core.syncer.state import Fragment, SyncerState
from atoll.merger import machine
from atoll.protocol.old_names import with_todays_names
from atoll.protocol.records import unpack
from atoll.store.log.entries import Chosen, Decided, NewVersion
from atoll.store.log.reader import Recovered
from atoll.store.log.versions import stored_model
from atoll.syncer import SyncerError
from atoll.syncer.context import Context
from atoll.syncer.open_run import GlobalParameters, OpenRun
from atoll.syncer.settings import AUTO, SyncerSettings
from atoll.tensors import Layout
from atoll.tensors.settings import Codec, Merging, OuterSettings
from atoll.tensors.sizes import coding_sizes, encoded_bytes
from atoll.tensors.tiles import bytes_of

log = logging.getLogger("atoll.syncer")


def new_run(context: Context, layout: Layout) -> OpenRun:
    """A new run, with nothing but a layout."""
    given = context.settings
    parameters = GlobalParameters(layout, given)
    core = SyncerCore(parameters.settings.protocol, _with_layout(given, layout), context.log.epoch)
    return OpenRun(core, parameters, context.control.now_s, context.tapes)


def layout_refusal(settings: SyncerSettings, layout: Layout) -> str:
    """Why this layout doesn't fit the run's settings; empty if it does."""
    P = settings.protocol.P
    if layout.num_fragments not in settings.protocol.fragment_counts:
        return f"it has {layout.num_fragments} fragments, but this run has P = {P}"
    if layout.tile_numel != settings.tile_numel:
        return "its tiles have another size: use the same version of Atoll everywhere"
    largest = max(encoded_bytes(settings.uplink, fragment.numel) for fragment in layout.fragments)
    needed, limit = settings.protocol.quorum * largest, upload_limit_bytes(settings)
    if needed > limit:
        return (
            f"merging its largest fragment takes {needed} bytes, but the syncer is limited to "
            f"{limit}: use a larger P or a machine with more memory"
        )
    return ""


def upload_limit_bytes(settings: SyncerSettings) -> int:
    """How much memory uploads may take, in all mergers together."""
    service = settings.service
    if service.memory_bytes:
        return service.memory_bytes
    if service.ray:
        from atoll.merger.on_ray import cluster_memory_bytes

        return int(machine.UPLOAD_SHARE * cluster_memory_bytes())
    return int(machine.UPLOAD_SHARE * machine.memory_bytes())


def recover(context: Context, recovered: Recovered) -> OpenRun | None:
    """The restored run; None if it has no layout yet. No values are read."""
    found = stored_model(recovered)
    for note in recovered.notes:
        log.warning("%s", note)
    given, snapshot, facts = context.settings, recovered.snapshot, recovered.facts
    for name, value in given.numbers().items():
        before = recovered.numbers.get(name)
        if name == "merge" and before:
            before = _in_todays_terms(before, value)
        if before != value:
            raise SyncerError(
                f"{name} = {value}, but this run started with {before}: "
                "set it back, or start a new run under another name"
            )
    if found is None:
        return None
    parameters = GlobalParameters(found.layout, given)
    chosen = (fact.merging for fact in reversed(facts) if isinstance(fact, Chosen))
    parameters.merging = next(chosen, snapshot.merging if snapshot else None)
    parameters.chains = found.chains
    settings = _with_layout(given, found.layout)
    if snapshot is None:
        core = SyncerCore(parameters.settings.protocol, settings, recovered.end.epoch)
    else:
        core = SyncerCore.restore(parameters.settings.protocol, settings, state_in(snapshot.core))
        context.control.resume_clock(core.state.now_s)  # its time must not run backwards
    run = OpenRun(core, parameters, context.control.now_s, context.tapes)
    for fact in facts:
        if isinstance(fact, Decided):
            run.handle(ev.RecordRecovered(fact.number, fact.kind, fact.fields))
        elif isinstance(fact, NewVersion):
            run.handle(ev.MergeRecovered(fact.merge, fact.stored.digest))
    return run


class _LengthIn05(msgspec.Struct):
    """Until Atoll 0.5, these were fields of the state itself. Today's state has `length`."""

    length: Any = None
    plans: dict[str, dict[str, Any]] = {}
    planned_steps: int = 0
    step_size: int = 0
    config_step_size: int = 1
    extra: int = 0
    loops_end_themselves: bool = False
    loops: WholeLoops = msgspec.field(default_factory=WholeLoops)


def state_in(snapshot: bytes) -> SyncerState:
    """The core's state in a snapshot of this version, or of an earlier one."""
    plain = with_todays_names(msgspec.msgpack.decode(snapshot), SyncerState)
    state: SyncerState = unpack("SyncerState", msgspec.msgpack.encode(plain))
    old = msgspec.msgpack.decode(snapshot, type=_LengthIn05)
    if old.length is not None:
        return state
    plans = {name: plan_of_0_5(plan) for name, plan in old.plans.items()}
    state.length = Length(
        plans,
        founders=sorted(state.processes.keys() - state.guests.keys()),
        data="as_in_0_5",
        step_size=old.step_size,
        config_step_size=old.config_step_size,
        planned=old.planned_steps,
        adds_up=len({plan.job.data.digest for plan in plans.values() if plan.job.epochs}) > 1,
        extra=old.extra,
        has_whole_loops=old.loops_end_themselves,
        loops=old.loops,
    )
    for name, site in state.sites.items():
        site.plan = plans.get(name)
    for name, member in state.roster.members.items():
        member.plan = plans.get(name)
    return state


def _in_todays_terms(before: dict[str, Any], now: dict[str, Any]) -> dict[str, Any]:
    """A run's first merge settings, without what an upgrade changes: keys that are gone, and the
    defaults of [outer]. The run has stored the outer step that it got.
    """
    outer = {
        key: AUTO if value == AUTO else before["outer"].get(key)
        for key, value in now["outer"].items()
    }
    return {key: before.get(key) for key in now} | {"outer": outer}


def without_schedules(merging: Merging, fragment: Fragment) -> Merging:
    """Atoll 0.4 lowered the outer rate for long rounds, and late in a run. Take its current value.
    A ramp that is under way still goes to its end.
    """
    outer, version = merging.settings.outer, max(1, fragment.version)
    num_rounds = version + fragment.skipped_rounds
    # These are 0.4's two formulas, with its constants.
    for_long_rounds = max(1.2, outer.lr * 2 * version / num_rounds)
    for_late_rounds = max(1.0, outer.lr * outer.steady_merges / num_rounds)
    constant = OuterSettings(
        lr=min(outer.lr, for_long_rounds, for_late_rounds),
        momentum=outer.momentum,
        ramp_merges=outer.ramp_merges if num_rounds <= outer.ramp_merges else 0,
    )
    is_new = outer.ramp_merges > 0  # only a new model had one
    return Merging(replace(merging.settings, outer=constant), merging.why, is_new)


def _with_layout(settings: SyncerSettings, layout: Layout) -> RunSettings:
    def model_bytes(codec: Codec) -> int:
        return sum(bytes_of(tiles, codec) for tiles in layout.tiles)

    up, down = settings.uplink, settings.merge.downlink_codec
    sizes = tuple(fragment.numel for fragment in layout.fragments)
    return replace(
        settings.run,
        layout=layout.fingerprint(),
        fragment_sizes=sizes,
        up_bytes=model_bytes(up),
        down_bytes=model_bytes(down),
        coding_sizes=coding_sizes(model_bytes) if up == down == "int4" else {},
    )
