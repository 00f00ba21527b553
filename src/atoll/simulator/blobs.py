"""A store in memory, for simulations and tests."""

from __future__ import annotations

import threading
from collections.abc import Iterable

from atoll.common.store.interface import ANY, Body


class MemoryBlobs:
    """Keeps everything in one dictionary. Threads may share it."""

    poll_s = 0.002

    def __init__(self) -> None:
        self._bodies: dict[str, bytes] = {}
        self._lock = threading.Lock()

    def create(self, name: str, body: Body) -> bool:
        """See `Blobs`."""
        with self._lock:
            if name in self._bodies:
                return False
            self._bodies[name] = bytes(body)
            return True

    def get(self, name: str, max_bytes: int = ANY) -> bytes | None:
        """See `Blobs`."""
        body = self._bodies.get(name)
        return b"" if body and len(body) > max_bytes else body

    def names(self, folder: str, after: str = "", most: int = ANY) -> list[str]:
        """See `Blobs`."""
        with self._lock:
            below = f"{folder}/" if folder else ""
            return sorted(n for n in self._bodies if n.startswith(below) and n > after)[:most]

    def delete(self, names: Iterable[str]) -> None:
        """See `Blobs`."""
        with self._lock:
            for name in names:
                self._bodies.pop(name, None)
