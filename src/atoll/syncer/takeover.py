"""Makes this syncer the only writer of a run's log, by creating the run or taking it over.

The *log* is the run's durable record, a sequence of numbered entries in its store (a folder or a
bucket). Only one syncer can write each entry, so a syncer takes over by writing the next one. The
previous syncer is then *fenced*: its next write raises `Fenced`. That can't be undone, so all
checks come first.
"""

from __future__ import annotations

from atoll.common.protocol.passes import run_id
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.interface import Blobs
from atoll.common.store.log import Fenced, documents
from atoll.common.store.log.core_state import check_resumable, saved_state
from atoll.common.store.log.identity import check_run
from atoll.common.store.log.moving import moved_to
from atoll.common.store.log.reader import Recovered, blobs_of, read_run_in
from atoll.common.store.log.writer import Writer, begin_run, take_over
from atoll.common.store.places import check_store
from atoll.syncer import SyncerError
from atoll.syncer.options import SyncerOptions
from atoll.syncer.settings import SyncerSettings


def acquire_run(
    settings: SyncerSettings, options: SyncerOptions
) -> tuple[Blobs, Recovered | None, Writer]:
    """Create the run if `options.new` is set, or else take it over. Returns its store, the contents
    of its log (None for a new run), and the log's writer.

    Raises Fenced if the run belongs to another syncer: the log has grown beyond `after_entry`
    (unless that is 0), or `atoll up` has replaced the `placement` in which it started this syncer.
    """
    root, run_name = options.root, settings.name
    blobs = blobs_of(root, run_name, options.disk)
    check_run(blobs, run_id(options.secret))  # the store may hold another run of this name
    if _is_placed_elsewhere(blobs, options.placement):
        raise Fenced("`atoll up` has moved the run's syncer to another machine")
    if options.new:
        check_store(blobs)
        fixed_settings = settings.fixed_values()  # a restarted syncer has to have the same
        writer = begin_run(blobs, run_name, fixed_settings)
        return blobs, None, writer
    blobs, recovered = read_run_in(root, run_name, options.disk)
    new_location = moved_to(recovered)
    if new_location and new_location != f"{root}/{run_name}":
        raise SyncerError(f"this run was moved to {new_location}: start its syncer from there")
    if 0 < options.after_entry < recovered.end.number:
        raise Fenced("its syncer came back while this standby was taking over")
    if recovered.snapshot is not None:
        saved_state(recovered.snapshot)  # refuse an unreadable run before writing to its log
    for entry in recovered.entries:
        check_resumable("its log", entry.format)
    writer = take_over(blobs, recovered)
    if isinstance(blobs, FolderBlobs):
        blobs.remove_leftovers()
    return blobs, recovered, writer


def _is_placed_elsewhere(blobs: Blobs, placement: str) -> bool:
    """Whether `atoll up` started this syncer, but has since chosen another placement."""
    if not placement:
        return False
    current = documents.load(blobs, documents.PLACEMENT)
    return current not in (b"", placement.encode())
