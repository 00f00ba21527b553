"""Tells runs of the same name apart, in a bucket or a shared folder.

A run can be deleted and created again, while copies of its folder and its invites live on at other
machines. They name the same place, so without a check they would read, take over or delete the new
run. The store therefore holds the ID of its run, in a file that everybody may read.
"""

from __future__ import annotations

from atoll.store.interface import Blobs
from atoll.store.log import OtherRun, RunExists

RUN_ID = "run-id"


def reserve(blobs: Blobs, run_id: str, place: str) -> None:
    """Reserve a store for a run. It is safe to repeat this. Raises RunExists."""
    if not blobs.create(RUN_ID, run_id.encode()) and blobs.get(RUN_ID) != run_id.encode():
        raise RunExists(f"{place} belongs to another run: use another name or location")


def delete_run(blobs: Blobs) -> None:
    """Delete all files of a run."""
    blobs.delete(name for name in blobs.names("") if name != RUN_ID)
    blobs.delete([RUN_ID])  # last, since it keeps the name taken


def check_run(blobs: Blobs, run_id: str) -> None:
    """Raise OtherRun if the store is reserved for another run."""
    if blobs.get(RUN_ID) not in (None, run_id.encode()):
        raise OtherRun
