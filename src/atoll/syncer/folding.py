"""Writes new full copies of the model before a snapshot, so that old increments can be deleted.

A fragment is stored as a *chain* of files: a full copy, plus one *increment* (change of the
weights) per merge. To *fold* it, the mergers add its increments to its full copy, and write the
result as a new full copy. The *mergers* are the syncer's parts that hold the weights. A chain may
still list increments that its full copy contains. The later ones are its *unfolded* increments.

A snapshot is valid without folding, since it lists each fragment's files. So folding is skipped
while the increments are small (`FOLD_AT`), when the syncer is stopping, and when the disk has no
room. Everything here blocks, and runs on a worker thread.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.common.store import DiskFull, StoreError
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.log.chain import ALL, Chain, Stored
from atoll.common.store.log.retention import FOLD_AT
from atoll.syncer.context import Context
from atoll.syncer.merger import MergerFailed
from atoll.syncer.merger.orders import DISK_IS_FULL
from atoll.syncer.merger.pool import MergerPool
from atoll.syncer.snapshot_store import SnapshotStore
from atoll.tensors import Layout
from atoll.tensors.needs import DISK_SHARE
from atoll.tensors.tiles import bytes_of


@dataclass
class FoldResult:
    """What `Folding.fold_all` has done."""

    chains: dict[int, Chain]
    """The files of each fragment, starting at its new full copy if it got one."""
    new_copies: list[Stored] = field(default_factory=list)
    trouble: str = ""
    """Why a fragment couldn't be folded; empty if there was no problem."""


class Folding:
    """Folds the fragments of one run. It uses `store` to measure and free disk space."""

    def __init__(
        self, context: Context, layout: Layout, mergers: MergerPool, store: SnapshotStore
    ) -> None:
        self._context = context
        self._layout = layout
        self._mergers = mergers
        self._store = store

    def fold_all(self, chains: dict[int, Chain]) -> FoldResult:
        """Fold all fragments if that is worthwhile for any of them. The fragment with the most
        increments goes first, because the disk may not have room for all copies.
        """
        result = FoldResult(dict(chains))
        if not self._is_worth_folding(chains):
            return result
        to_fold = [fragment for fragment, chain in chains.items() if chain.num_unfolded > 0]
        for fragment in sorted(to_fold, key=lambda fragment: -chains[fragment].num_unfolded):
            if self._context.workers.stopping.is_set():
                break
            try:
                full_copy = self._fold(fragment, result.chains)
                result.new_copies.append(full_copy)
                result.chains[fragment] = chains[fragment].folded(full_copy)
            except (MergerFailed, StoreError) as error:
                result.trouble = (
                    f"can't write a full copy of the model, so the run's files grow: {error}"
                )
        return result

    def _is_worth_folding(self, chains: dict[int, Chain]) -> bool:
        """Whether any fragment's increments have grown large, compared with a full copy of it."""
        tiles = self._layout.tiles
        unfolded_bytes = {fragment: _unfolded_bytes(chain) for fragment, chain in chains.items()}
        # Normally, wait until the increments are `FOLD_AT` times as large as a copy. Fold earlier
        # if they crowd the disk, or are in a bucket, from which late learners download them all.
        is_crowded = sum(unfolded_bytes.values()) > DISK_SHARE * self._store.free_bytes()
        ratio = 1 if is_crowded or self._context.in_bucket else FOLD_AT
        return any(
            unfolded_bytes[fragment] >= ratio * bytes_of(tiles[fragment], "fp32")
            for fragment in chains
        )

    def _fold(self, fragment: int, chains: dict[int, Chain]) -> Stored:
        """Write a full copy. If the disk is short, make room, and try once more."""
        try:
            return self._fold_if_room(fragment, chains)
        except (MergerFailed, DiskFull) as error:
            is_disk_full = isinstance(error, DiskFull) or error.code == DISK_IS_FULL
            if not is_disk_full:
                raise
        self._store.make_room()
        return self._fold_if_room(fragment, chains)

    def _fold_if_room(self, fragment: int, chains: dict[int, Chain]) -> Stored:
        """Write a full copy of a fragment. Raises DiskFull unless the copy, with its parity files,
        leaves room for two more rounds of increments.
        """
        tiles = self._layout.tiles[fragment]
        # A copy has one file for each tile (piece) of the fragment. Each merger adds a parity file
        # of about one tile's size, from which a lost tile can be restored.
        num_mergers = len(self._mergers.mergers)
        copy_bytes = bytes_of([*tiles, *tiles[:num_mergers]], "fp32")
        two_rounds_bytes = sum(
            increment.num_bytes for chain in chains.values() for increment in chain.increments[-2:]
        )
        needed_bytes = copy_bytes + two_rounds_bytes
        free_bytes = self._store.free_bytes()
        if needed_bytes > free_bytes:
            blobs = self._context.log.blobs
            assert isinstance(blobs, FolderBlobs), "a bucket always has room"
            raise DiskFull(blobs.root, needed_bytes, free_bytes)
        # `ALL` marks a full copy, as opposed to an increment.
        name = self._context.log.new_name(fragment, chains[fragment].version, ALL)
        return self._mergers.fold(fragment, chains[fragment], name)


def _unfolded_bytes(chain: Chain) -> int:
    """The size of the increments that are newer than the chain's full copy."""
    _full_copy, *unfolded = chain.needed
    return sum(increment.num_bytes for increment in unfolded)
