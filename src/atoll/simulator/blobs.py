"""An in-memory implementation of the `Blobs` store interface, for simulations and tests."""

from __future__ import annotations

import threading
from collections.abc import Iterable

from atoll.common.store.interface import ANY, Body


class MemoryBlobs:
    """A `Blobs` store that keeps all blobs in a dictionary. It is thread-safe."""

    poll_s = 0.002

    def __init__(self) -> None:
        self._bodies: dict[str, bytes] = {}
        self._lock = threading.Lock()

    def create(self, name: str, body: Body) -> bool:
        """Store a blob. Returns False, and changes nothing, if the name already exists."""
        with self._lock:
            if name in self._bodies:
                return False
            self._bodies[name] = bytes(body)
            return True

    def get(self, name: str, max_bytes: int = ANY) -> bytes | None:
        """Return a blob: None if it doesn't exist, and b"" if it is larger than `max_bytes`."""
        body = self._bodies.get(name)
        return b"" if body and len(body) > max_bytes else body

    def names(self, folder: str, after: str = "", most: int = ANY) -> list[str]:
        """Return the first `most` names under `folder` that sort after `after`, in order."""
        with self._lock:
            below = f"{folder}/" if folder else ""
            return sorted(n for n in self._bodies if n.startswith(below) and n > after)[:most]

    def delete(self, names: Iterable[str]) -> None:
        """Delete the named blobs. Names that don't exist are ignored."""
        with self._lock:
            for name in names:
                self._bodies.pop(name, None)
