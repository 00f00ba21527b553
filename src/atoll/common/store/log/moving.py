"""Moves a run to another store, by copying its files.

The last entry of the old log says where the run is now, so its old syncer stops, and nobody can
continue the old copy by mistake. If a move is interrupted, run it again. Files that are already in
the target are left as they are.
"""

from __future__ import annotations

from collections.abc import Callable

from atoll.common.store.interface import Blobs
from atoll.common.store.listing import own_names
from atoll.common.store.log import RunExists
from atoll.common.store.log.chain import VERSIONS
from atoll.common.store.log.entries import Moved
from atoll.common.store.log.reader import LOG, Recovered, read_run
from atoll.common.store.log.snapshots import SNAPSHOTS
from atoll.common.store.log.writer import take_from_syncer
from atoll.threads import thread_pool

COPIES = 8
"""How many files to copy at the same time."""


def moved_to(run: Recovered) -> str:
    """Where a run was moved to. Empty if it wasn't."""
    return next((fact.place for fact in run.last_facts if isinstance(fact, Moved)), "")


def move_run(source: Blobs, target: Blobs, place: str, say: Callable[[int, int], None]) -> None:
    """Move a run to the store `target`, whose address is `place`. `say` is called with the number
    of files copied so far and the total.
    """
    if moved_to(read_run(source)) != place:
        if own_names(target, LOG):
            raise RunExists(f"{place} already contains a run: use another location")
        take_from_syncer(source).append([Moved(place)])
    folders = (VERSIONS, SNAPSHOTS, "doc", LOG)  # log last, so no syncer starts there too early
    names = [name for folder in folders for name in own_names(source, folder)]

    def copy(name: str) -> None:
        body = source.get(name)
        if body is not None:
            target.create(name, body)

    with thread_pool("copy", COPIES) as pool:
        for done, _ in enumerate(pool.map(copy, names), 1):
            say(done, len(names))
