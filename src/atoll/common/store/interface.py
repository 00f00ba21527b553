"""`Blobs`: the interface of a store, which is where a run keeps its files.

`folder.py` and `bucket.py` implement it, and `places.store_at` opens the right one for an address.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Protocol

Body = bytes | bytearray | memoryview
ANY = sys.maxsize
"""As `max_bytes` or `most`: no limit."""


class Blobs(Protocol):
    """A store of files. File names are paths, such as `log/000000000042`.

    All methods raise `StoreError` if the store is full, broken or can't be reached. Even then, a
    file is either complete or absent. A `create` that raised may still have succeeded, if only the
    response was lost. To find out, read the file.
    """

    poll_s: float
    """The time to wait between two polls for a new file."""

    def create(self, name: str, body: Body) -> bool:
        """Write a new file durably: it survives a power loss. False if the name is taken."""

    def get(self, name: str, max_bytes: int = ANY) -> bytes | None:
        """Read a file. None if it doesn't exist. If it is longer than `max_bytes`, the result is
        empty.
        """

    def names(self, folder: str, after: str = "", most: int = ANY) -> list[str]:
        """The names of the files below a folder that sort after `after`, in byte order. If there
        are more than `most`, only the first ones.
        """

    def delete(self, names: Iterable[str]) -> None:
        """Delete files. Some of them may be gone already."""
