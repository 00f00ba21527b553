"""Tells runs of the same name apart, in a bucket or a shared folder.

A run can be deleted and created again, while other machines still have copies of its old folder and
invites. These point to the same store, so without a check, a command that uses them would read,
take over or delete the new run. The store therefore holds the ID of its run, in a file that
everybody may read.
"""

from __future__ import annotations

from pathlib import Path

from atoll.common.store.interface import Blobs
from atoll.common.store.log import OtherRun, RunExists
from atoll.common.store.places import any_name_in, is_bucket, store_at
from atoll.deleting import IN_STORE, delete_own, delete_stored

RUN_ID = "run-id"


def reserve(blobs: Blobs, run_id: str, place: str) -> None:
    """Reserve an empty store for a run. It is safe to repeat this. Raises RunExists."""
    found = any_name_in(blobs)
    if found is not None and blobs.get(RUN_ID) is None:
        raise RunExists(
            f"{place} isn't empty (it has {found}), and a run needs a folder of its own: move your "
            "files elsewhere, or use another name or place for the run"
        )
    if not blobs.create(RUN_ID, run_id.encode()) and blobs.get(RUN_ID) != run_id.encode():
        raise RunExists(f"{place} belongs to another run: use another name or location")


def delete_run(place: str, run_id: str) -> None:
    """Delete a run's files from its store, and nothing else. Raises OtherRun."""
    blobs = store_at(place)
    check_run(blobs, run_id)
    if blobs.get(RUN_ID) is None:
        return  # it is deleted already, so whatever is there now isn't ours
    delete_stored(blobs, (name for name in blobs.names("") if name != RUN_ID))
    delete_stored(blobs, [RUN_ID])  # last, so that no new run can reserve the store too early
    if not is_bucket(place):
        delete_own(Path(place), IN_STORE)  # the empty folders


def check_run(blobs: Blobs, run_id: str) -> None:
    """Raise OtherRun if the store is reserved for another run."""
    if blobs.get(RUN_ID) not in (None, run_id.encode()):
        raise OtherRun
