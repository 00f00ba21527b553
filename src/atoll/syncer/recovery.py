"""Creates a run's in-memory state: from a layout if it is new, or from its log after a restart.

A *layout* says how the model is split into fragments. The *log* is the run's durable record of
*facts*, such as merges and decisions, and a *snapshot* sums it up to some entry. `recover` loads
the newest snapshot, and replays every later fact into the core (the syncer's state machine).

The core gets two parts of the syncer's settings:

    protocol   how fragments are merged. Use the copy in `GlobalParameters`: it has the layout's P
    run        the rest of what the core needs; `_with_model_sizes` adds the model's sizes

A new core also gets an *epoch*: a syncer's number, which grows with each restart or takeover.
"""

from __future__ import annotations

import logging
from dataclasses import replace

from atoll.common.store.log.core_state import saved_state
from atoll.common.store.log.entries import Chosen, Decided, NewVersion
from atoll.common.store.log.reader import Recovered
from atoll.common.store.log.versions import stored_model
from atoll.core import events as ev
from atoll.core.settings import RunSettings
from atoll.core.syncer.core import SyncerCore
from atoll.syncer.context import Context
from atoll.syncer.fixed_settings import check_fixed_settings
from atoll.syncer.global_parameters import GlobalParameters
from atoll.syncer.open_run import OpenRun
from atoll.syncer.settings import SyncerSettings
from atoll.tensors import Layout
from atoll.tensors.settings import Codec
from atoll.tensors.sizes import coding_sizes
from atoll.tensors.tiles import bytes_of

log = logging.getLogger("atoll.syncer")


def new_run(context: Context, layout: Layout) -> OpenRun:
    """Create the state of a new run. It has a layout, but no weights yet."""
    settings = context.settings
    parameters = GlobalParameters(layout, settings)
    core = SyncerCore(
        parameters.settings.protocol, _with_model_sizes(settings, layout), context.log.epoch
    )
    return _open(context, core, parameters)


def recover(context: Context, recovered: Recovered) -> OpenRun | None:
    """Restore a run from its log, without reading any tensors. Returns None if the run has no
    layout yet, and raises SyncerError if a fixed setting has changed.
    """
    model = stored_model(recovered)  # the layout, and the files of each fragment
    for note in recovered.notes:
        log.warning("%s", note)
    settings = context.settings
    snapshot = recovered.snapshot
    facts = recovered.facts  # what the log has recorded since that snapshot
    check_fixed_settings(settings, recovered)
    if model is None:
        return None
    parameters = GlobalParameters(model.layout, settings)
    # A `Chosen` fact sets the merge rule and the outer optimizer. The newest one applies, and
    # without any, the snapshot has them.
    newest_first = (fact.merging for fact in reversed(facts) if isinstance(fact, Chosen))
    parameters.merging = next(newest_first, snapshot.merging if snapshot else None)
    parameters.chains = model.chains
    run_settings = _with_model_sizes(settings, model.layout)
    if snapshot is None:
        core = SyncerCore(parameters.settings.protocol, run_settings, recovered.end.epoch)
    else:
        core = SyncerCore.restore(parameters.settings.protocol, run_settings, saved_state(snapshot))
        context.control.resume_clock(core.state.now_s)  # its time must not run backwards
    run = _open(context, core, parameters)
    for fact in facts:
        if isinstance(fact, Decided):
            run.replay(ev.RecordRecovered(fact.number, fact.kind, fact.fields))
        elif isinstance(fact, NewVersion):
            run.replay(ev.MergeRecovered(fact.merge, fact.stored.digest))
    return run


def _open(context: Context, core: SyncerCore, parameters: GlobalParameters) -> OpenRun:
    """Give a core its clock, and the folder (if any) in which to record it for `atoll verify`."""
    return OpenRun(core, parameters, context.control.now_s, context.tapes)


def _with_model_sizes(settings: SyncerSettings, layout: Layout) -> RunSettings:
    """The run's settings for the core, with the sizes that follow from the layout filled in."""

    def model_bytes(codec: Codec) -> int:
        return sum(bytes_of(tiles, codec) for tiles in layout.tiles)

    up_codec, down_codec = settings.uplink, settings.merge.downlink_codec
    sizes = tuple(fragment.numel for fragment in layout.fragments)
    return replace(
        settings.run,
        layout=layout.fingerprint(),
        fragment_sizes=sizes,
        is_lora=layout.is_lora,
        up_bytes=model_bytes(up_codec),
        down_bytes=model_bytes(down_codec),
        # Only a run with int4 in both directions may switch to fewer bits.
        coding_sizes=coding_sizes(model_bytes) if up_codec == down_codec == "int4" else {},
    )
