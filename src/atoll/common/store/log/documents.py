"""Documents next to the log: the run's last status, its history, and the model's files.

They are only used for display and export, and a run can continue without them. Files in a store
can't be changed, so a new version of a document gets the next number, and the older ones are
deleted.
"""

from __future__ import annotations

from contextlib import suppress

from atoll.common.store import DiskFailed
from atoll.common.store.interface import Blobs, Body
from atoll.common.store.listing import own_names
from atoll.common.store.log.entries import number_in
from atoll.deleting import delete_stored

STATUS, HISTORY, MODEL_FILES = "status", "history", "model-files"
PLACEMENT = "placement"
"""The document that says where `atoll up` last started the syncer. A syncer that was started
anywhere else mustn't take over the run.
"""


def save(blobs: Blobs, name: str, body: Body) -> None:
    """Write a new version of a document. Raises `StoreError`."""
    older = own_names(blobs, f"doc/{name}")
    number = number_in(older[-1]) + 1 if older else 1
    blobs.create(f"doc/{name}/{number:012d}", body)
    delete_stored(blobs, older)


def load(blobs: Blobs, name: str) -> bytes:
    """The newest version of a document. Empty if there is none, or its file can't be read.

    Raises StoreError if the store can't be reached: that doesn't mean that there is no document.
    """
    with suppress(DiskFailed):
        for _ in range(2):  # retry once: the file may have just been replaced and deleted
            names = own_names(blobs, f"doc/{name}")
            body = blobs.get(names[-1]) if names else None
            if body is not None:
                return body
    return b""
