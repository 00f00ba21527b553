"""Creates the in-memory state of a run: from a layout if it is new, or from its log after a
restart.

`recover` loads the newest snapshot, and replays every later merge and decision into the core. This
module also checks that a new run's layout (how the model is split into fragments) fits the settings
and the syncer's memory.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any

from atoll.common import machine
from atoll.common.store.log.core_state import saved_state
from atoll.common.store.log.entries import Chosen, Decided, NewVersion
from atoll.common.store.log.reader import Recovered
from atoll.common.store.log.versions import stored_model
from atoll.core import events as ev
from atoll.core.settings import RunSettings
from atoll.core.syncer.core import SyncerCore
from atoll.syncer import SyncerError
from atoll.syncer.context import Context
from atoll.syncer.open_run import GlobalParameters, OpenRun
from atoll.syncer.settings import SyncerSettings
from atoll.syncer.settings_tables import AUTO
from atoll.tensors import Layout
from atoll.tensors.settings import Codec
from atoll.tensors.sizes import coding_sizes, encoded_bytes
from atoll.tensors.tiles import bytes_of

log = logging.getLogger("atoll.syncer")


def new_run(context: Context, layout: Layout) -> OpenRun:
    """Create the state of a new run. It has a layout, but no weights yet."""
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
        from atoll.syncer.merger.on_ray import cluster_memory_bytes

        return int(machine.UPLOAD_SHARE * cluster_memory_bytes())
    return int(machine.UPLOAD_SHARE * machine.memory_bytes())


def recover(context: Context, recovered: Recovered) -> OpenRun | None:
    """Restore a run from its log, without reading any tensors. Returns None if the run has no
    layout yet, and raises SyncerError if a fixed setting has changed.
    """
    found = stored_model(recovered)  # the layout, and the files of each fragment
    for note in recovered.notes:
        log.warning("%s", note)
    given = context.settings
    snapshot = recovered.snapshot
    facts = recovered.facts  # what the log has recorded since that snapshot
    _check_fixed_settings(given, recovered)
    if found is None:
        return None
    parameters = GlobalParameters(found.layout, given)
    # The merge rule is in the log if it was chosen after the snapshot, and otherwise in that.
    chosen = (fact.merging for fact in reversed(facts) if isinstance(fact, Chosen))
    parameters.merging = next(chosen, snapshot.merging if snapshot else None)
    parameters.chains = found.chains
    settings = _with_layout(given, found.layout)
    if snapshot is None:
        core = SyncerCore(parameters.settings.protocol, settings, recovered.end.epoch)
    else:
        core = SyncerCore.restore(parameters.settings.protocol, settings, saved_state(snapshot))
        context.control.resume_clock(core.state.now_s)  # its time must not run backwards
    run = OpenRun(core, parameters, context.control.now_s, context.tapes)
    for fact in facts:
        if isinstance(fact, Decided):
            run.handle(ev.RecordRecovered(fact.number, fact.kind, fact.fields))
        elif isinstance(fact, NewVersion):
            run.handle(ev.MergeRecovered(fact.merge, fact.stored.digest))
    return run


def _check_fixed_settings(given: SyncerSettings, recovered: Recovered) -> None:
    """Raise SyncerError if a setting that the log depends on has changed since the run began."""
    for name, value in given.numbers().items():
        before = recovered.numbers.get(name)
        if name == "merge" and before:
            before = _comparable_merge_settings(before, value)
        if before != value:
            raise SyncerError(
                f"{name} = {value}, but this run started with {before}: "
                "set it back, or start a new run under another name"
            )


def _comparable_merge_settings(before: dict[str, Any], now: dict[str, Any]) -> dict[str, Any]:
    """Adapt the merge settings that a run began with (`before`), so that they equal the current
    settings (`now`) unless the user has changed something.

    An upgrade of Atoll may remove keys, or change the defaults of [outer]. Neither counts as a
    change, because the run has stored the outer optimizer's settings that it really uses.
    """
    outer = {
        key: AUTO if value == AUTO else before["outer"].get(key)
        for key, value in now["outer"].items()
    }
    return {key: before.get(key) for key in now} | {"outer": outer}


def _with_layout(settings: SyncerSettings, layout: Layout) -> RunSettings:
    """The run's settings for the core, with the sizes that follow from the layout filled in."""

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
        # Only a run with int4 in both directions may switch to fewer bits.
        coding_sizes=coding_sizes(model_bytes) if up == down == "int4" else {},
    )
