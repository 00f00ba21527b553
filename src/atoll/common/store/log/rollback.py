"""`atoll rollback`: returns a run to the model of an earlier snapshot.

The old values are written as the *next* version of each fragment (part of the model), so version
numbers never decrease. If fragment 3 had version 10 in the snapshot and has 17 now, version 18 gets
the values of version 10. Learners drop their unmerged work, and download that version. The work
that was undone no longer counts towards the run's length.

Only the run's owner may write the log, so a rollback takes over the run. A running syncer waits for
the rollback to finish, and then takes the run back.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial

import torch
from torch import Tensor

from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.log import RunNotFound
from atoll.common.store.log.chain import ALL, Chain, files_of, version_name
from atoll.common.store.log.core_state import saved_state
from atoll.common.store.log.entries import NewVersion, Stopped
from atoll.common.store.log.reader import read_run
from atoll.common.store.log.snapshots import Snapshot, read_snapshot, snapshot_name
from atoll.common.store.log.values import TileReader, write_full
from atoll.common.store.log.versions import stored_model
from atoll.common.store.log.writer import Writer, take_from_syncer
from atoll.core.effects import Merge
from atoll.core.reasons import Reason
from atoll.deleting import delete_stored
from atoll.tensors.tiles import Tile

ALIVE_S = 10.0
"""Copying a large model takes long. An empty log entry this often tells the syncer to keep waiting.
"""


def roll_back(blobs: Blobs, number: int) -> int:
    """Roll back to a snapshot. Returns how many tokens had been merged by then."""
    snapshot = read_snapshot(blobs, snapshot_name(number))
    if snapshot is None:
        raise RunNotFound(f"there is no snapshot {number}: `atoll export RUN --list` shows them")
    torch.set_num_threads(1)  # on a machine that is training, more threads would mostly wait
    writer = take_from_syncer(blobs, is_rollback=True)  # do this first: big models load slowly
    facts: list[NewVersion] = []
    try:
        facts = _copy_versions(blobs, snapshot, writer)
    finally:  # even after an error or Ctrl-C, because the syncer is waiting
        writer.append([*facts, Stopped(has_ended=False)])
    return snapshot.kept[-1].tokens  # the last item of `kept` describes the snapshot itself


def _copy_versions(blobs: Blobs, snapshot: Snapshot, writer: Writer) -> list[NewVersion]:
    """Write the snapshot's values as each fragment's next version, and return the facts to log."""
    old_state = saved_state(snapshot)
    current = stored_model(read_run(blobs))
    assert current is not None, "a run with a snapshot has a layout"
    facts: list[NewVersion] = []
    new_files: list[str] = []
    wrote_s = time.monotonic()

    def values_of(reader: TileReader, chain: Chain, tile: Tile) -> Tensor:
        """Read a tile's old values, and write an empty log entry if one is due (`ALIVE_S`)."""
        nonlocal wrote_s
        if time.monotonic() >= wrote_s + ALIVE_S:
            writer.append([])
            wrote_s = time.monotonic()
        return reader.values(chain, tile)

    try:
        for fragment, old_chain in snapshot.chains.items():
            tiles = current.layout.tiles[fragment]
            next_version = current.chains[fragment].version + 1
            name = version_name(fragment, next_version, writer.epoch, attempt=0, form=ALL)
            new_files += files_of(name, len(tiles), num_spares=1)
            read = partial(values_of, TileReader(blobs.get, tiles), old_chain)
            saved = write_full(blobs, name, tiles, read)
            stored = saved.stored(name, num_mergers=1, before=old_chain.newest)
            old_fragment = old_state.fragments[fragment]
            # The log records a rollback as a merge without work, which resets the counters.
            merge = Merge(
                fragment,
                next_version,
                merged_tokens=old_fragment.merged_tokens,
                reason=Reason("rollback", f"back to snapshot {snapshot.entry}"),
                spent=old_fragment.merged_length,
            )
            facts.append(NewVersion(merge, stored))
    except BaseException:
        # The new files may have filled the disk, and would stall the run.
        with suppress(StoreError):
            delete_stored(blobs, new_files)
        raise
    return facts
