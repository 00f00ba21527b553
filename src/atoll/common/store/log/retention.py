"""Decides which of a run's snapshots to keep, and deletes the files that are no longer needed.

The syncer calls `remove_unneeded` after each snapshot, and `make_room` if the disk is full. It
keeps:

* The two newest snapshots. A restart reads the newest, or the one before it if the newest is
  damaged. The log and all increments (`.step` files) are therefore kept from the older of the two
  onwards.
* *Permanent* snapshots that the user can roll back to: the first after each milestone, such as 25%
  of the run's length (its *budget*). These don't need the log.
* The last two snapshots with a full copy of the model. Other snapshots only refer to earlier files,
  without reading them. If such a file turns out to be damaged, no more full copies can be made, and
  rolling back to one of these two is the only way to recover.

The model is stored in *fragments*. A fragment's `Chain` lists its files: a full copy, and the
increments (changes) since. Every snapshot has these chains, and a summary (`Kept`) of each snapshot
that is kept. A snapshot is identified by its `entry`, the number of the last log entry it covers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.listing import own_names
from atoll.common.store.log import LogDamaged
from atoll.common.store.log.chain import VERSIONS, Chain, fragment_and_version_of
from atoll.common.store.log.entries import entry_name, number_in
from atoll.common.store.log.reader import LOG
from atoll.common.store.log.snapshots import SNAPSHOTS, Kept, Snapshot, read_snapshot, snapshot_name
from atoll.deleting import delete_stored
from atoll.tensors.needs import DISK_SHARE

KEEP_LAST = 2
"""How many of the newest snapshots to keep, along with the log from the oldest of them onwards."""
FOLD_AT = 2
"""A fragment gets a new full copy once its increments together are this many times as large as the
copy: after 15 rounds in int4. Adding them up for one late site then costs the mergers more than
writing the copy. In a bucket, the site downloads the increments instead, so there a new copy pays
as soon as they are larger than it.
"""


@dataclass(frozen=True, slots=True)
class Retention:
    """Which snapshots to keep: the newest, and permanent ones spread evenly over the budget."""

    num_permanent: int = 0
    """How many snapshots to keep permanently. With 4, the first after each quarter of the budget.
    """
    budget: int = 1
    """The run's length, in the unit in which its progress (`spent`) is counted; 0 if it isn't known
    yet.
    """

    def reason(self, snapshot: Kept, among: Sequence[Kept]) -> str:
        """Why a snapshot is kept. Empty if it isn't. `among` lists all snapshots, oldest first."""
        with_full_copy = [other for other in among if other.is_full]
        if snapshot.milestone:
            why = f"the first after {snapshot.milestone} of the budget"
        elif snapshot in among[-KEEP_LAST:]:
            why = "among the newest"
        elif snapshot in with_full_copy[-KEEP_LAST:]:
            why = "among the newest full copies"
        else:
            return ""
        return f"{why}; undone by a rollback" if snapshot.is_undone else why

    def kept(self, snapshots: Sequence[Kept]) -> tuple[Kept, ...]:
        """Which of these snapshots to keep, oldest first."""
        return tuple(snapshot for snapshot in snapshots if self.reason(snapshot, snapshots))

    def milestone(self, spent_before: int, spent: int) -> str:
        """The milestone, such as "25%", that the run has passed from `spent_before` to `spent`.

        Empty if it has passed none. The first snapshot after a milestone is permanent.
        """
        if not self.budget:  # the run's length isn't known yet
            return ""
        before = self.num_permanent * spent_before // self.budget
        now = self.num_permanent * spent // self.budget
        return f"{now / self.num_permanent:.0%}" if now > before else ""


def excess_milestones(
    blobs: Blobs, kept: Sequence[Kept], chains: Mapping[int, Chain], free_bytes: int
) -> list[Kept]:
    """The permanent snapshots to delete because they take too much disk space.

    The remaining permanent snapshots take at most `DISK_SHARE` of the space that would be free
    without any. Snapshots that a rollback has undone go first, then the oldest. Files that the
    current model (`chains`) needs don't count.
    """
    current_files = _file_sizes(chains)
    permanent = [candidate for candidate in kept if candidate.milestone]
    permanent.sort(key=lambda candidate: (candidate.is_undone, -candidate.entry))  # best first
    # Snapshots share files, so sizes can't simply be added. Collect the files by name instead, and
    # note for each snapshot how many bytes it takes together with all better ones.
    sizes: dict[str, int] = {}
    total_bytes: dict[Kept, int] = {}
    for candidate in permanent:
        with suppress(StoreError):  # an unreadable old snapshot mustn't prevent a new one
            snapshot = read_snapshot(blobs, snapshot_name(candidate.entry))
            if snapshot is not None:
                sizes |= _file_sizes(snapshot.chains)
        total_bytes[candidate] = sum(
            size for name, size in sizes.items() if name not in current_files
        )
    free_without_any = free_bytes + max(total_bytes.values(), default=0)
    allowed_bytes = DISK_SHARE * free_without_any
    return [candidate for candidate in kept if total_bytes.get(candidate, 0) > allowed_bytes]


def _file_sizes(chains: Mapping[int, Chain]) -> dict[str, int]:
    """The bytes of each full copy and increment that the chains' newest values consist of, by name.

    Each is stored as one file for every tile, plus parity files. `num_bytes` only covers the tiles,
    so a parity file is counted as an average tile.
    """
    versions = [stored for chain in chains.values() for stored in chain.needed]
    return {
        version.name: version.num_bytes * len(version.files) // len(version.tiles)
        for version in versions
    }


def remove_unneeded(blobs: Blobs, newest: Snapshot) -> None:
    """Delete everything that isn't needed for a restart or by a kept snapshot.

    This is safe even if the syncer hasn't yet noticed that another one has taken over. Its newest
    snapshot is older than the new owner's, so it only deletes what the new owner doesn't need
    either.
    """
    kept_names = {snapshot_name(kept.entry) for kept in newest.kept}
    older = [name for name in own_names(blobs, SNAPSHOTS) if number_in(name) < newest.entry]
    unneeded = [name for name in older if name not in kept_names]
    # The oldest snapshot that a restart may need. Without it, the log and all versions stay.
    has_enough = len(newest.kept) >= KEEP_LAST
    oldest = _if_intact(blobs, newest.kept[-KEEP_LAST]) if has_enough else None
    if oldest is not None:
        # `owners` has the first log entry of each syncer that has owned the run. These entries
        # stay, because each blocks the previous syncer's next write for good.
        owners = {entry_name(number) for number in newest.owners}
        entries = [name for name in own_names(blobs, LOG) if number_in(name) <= oldest.entry]
        unneeded += [name for name in entries if name not in owners]
        unneeded += _old_versions(blobs, newest, oldest)
    delete_stored(blobs, unneeded)


def _if_intact(blobs: Blobs, kept: Kept) -> Snapshot | None:
    """Read a kept snapshot. None if it is damaged or gone."""
    with suppress(LogDamaged):
        return read_snapshot(blobs, snapshot_name(kept.entry))
    return None


def _old_versions(blobs: Blobs, newest: Snapshot, oldest: Snapshot) -> list[str]:
    """The model's files that no kept snapshot and no restart needs.

    `oldest` is the oldest snapshot that a restart may begin at. The restart then replays the log,
    so all versions from that snapshot onwards stay.
    """
    used: set[str] = set()
    for kept in newest.kept:
        snapshot = _if_intact(blobs, kept)
        if snapshot is not None:  # nobody can use a damaged one anyway
            used |= {stored.name for chain in snapshot.chains.values() for stored in chain.needed}
    # Chains also list increments from before their full copy, for learners that are behind.
    for chain in (*newest.chains.values(), *oldest.chains.values()):
        used |= {stored.name for stored in (chain.full, *chain.increments)}
    first_kept_version = {fragment: chain.version for fragment, chain in oldest.chains.items()}
    unneeded = []
    for name in own_names(blobs, VERSIONS):
        fragment, version = fragment_and_version_of(name)
        version_name = name.rpartition(".")[0]  # without the tile's number
        # Not `<=`: the next syncer may be making a full copy of exactly that version.
        if version < first_kept_version.get(fragment, 0) and version_name not in used:
            unneeded.append(name)
    return unneeded


def make_room(blobs: Blobs, newest: Snapshot) -> Snapshot:
    """Free disk space by deleting the model's files of the older snapshots that aren't permanent.

    Returns the newest snapshot, with its list `kept` shortened. The snapshot files themselves and
    the log are small, and stay: if the newest snapshot gets damaged, a restart needs them, but not
    their model.
    """
    # Keep the last full copy: recovering from damage needs it, and so do the later snapshots.
    with_full_copy = [candidate for candidate in newest.kept if candidate.is_full]
    must_stay = [newest.kept[-1], *with_full_copy[-1:]]
    kept = tuple(
        candidate for candidate in newest.kept if candidate.milestone or candidate in must_stay
    )
    newest = msgspec.structs.replace(newest, kept=kept)
    delete_stored(blobs, _old_versions(blobs, newest, oldest=newest))
    return newest
