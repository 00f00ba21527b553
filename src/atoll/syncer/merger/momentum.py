"""Stores the outer optimizer's momentum, which is a merger's only state.

It is one bf16 number per parameter, and includes what compression has rounded away so far (error
feedback). It is kept per *tile*, a chunk of a fragment of the model.

It is a cache. A merge *labels* each tile's momentum with the unique name of the version that it
writes. The next merge only uses that momentum if it builds on that very version. Otherwise the
merger rebuilds it. This one rule covers a restart, a rollback, a merge that failed halfway, and one
that was never committed.

Tiles stay in memory until `memory_bytes` is used up, or only `spare_bytes` of the machine's memory
are free, as when a trainer runs beside the syncer. The remaining tiles go to a temporary file.
"""

from __future__ import annotations

import logging
import os
import sys
import tempfile
import threading
from contextlib import suppress
from typing import IO

import torch
from torch import Tensor

from atoll.common import machine
from atoll.core.arithmetic import round_up
from atoll.tensors.raw_bytes import mapped
from atoll.tensors.tiles import Tile

BF16_BYTES = 2
PAGE_BYTES = 4096
"""Direct reads and writes must be aligned to this."""

log = logging.getLogger("atoll.syncer")


class OuterMomentum:
    """The state of a merger's tiles. Several threads may use it, each for a different tile."""

    def __init__(self, memory_bytes: int, folder: str, spare_bytes: int = 0) -> None:
        self._free_bytes, self._spare_bytes = memory_bytes, spare_bytes
        self._folder = folder or tempfile.gettempdir()
        self._labels: dict[tuple[int, int], str] = {}
        """The label of each tile's momentum, by fragment and tile number."""
        self._locations: dict[tuple[int, int], Tensor | int] = {}
        """Each tile's memory, or its offset in the file."""
        self._file: IO[bytes] | None = None
        self._file_bytes = 0
        self._has_warned = False
        self._lock = threading.Lock()
        self._local = threading.local()
        """Holds each thread's `_buffer`, as `pages`."""

    def take(self, fragment: int, tile: Tile, label: str) -> tuple[Tensor, bool]:
        """Return a tile's momentum, and whether it is valid for this label. Update it in place, and
        then call `keep` from the same thread.
        """
        key = (fragment, tile.number)
        # Remove the label until `keep`: if the merge fails halfway, the values are useless.
        is_valid = self._labels.pop(key, None) == label
        with self._lock:
            if key not in self._locations:
                self._locations[key] = self._allocate(tile)
            location = self._locations[key]
        if isinstance(location, Tensor):
            return location, is_valid
        buffer = self._buffer(tile)
        try:
            is_valid = is_valid and os.preadv(self._descriptor(), [buffer], location) == len(buffer)
        except OSError as error:
            self._warn(error)
            is_valid = False
        return torch.frombuffer(buffer, dtype=torch.bfloat16)[: tile.size], is_valid

    def keep(self, fragment: int, tile: Tile, label: str) -> None:
        """Save the momentum that this thread got from `take`, under a new label."""
        key = (fragment, tile.number)
        location = self._locations[key]
        if not isinstance(location, Tensor):
            buffer = self._buffer(tile)
            try:
                if os.pwrite(self._descriptor(), buffer, location) < len(buffer):
                    raise OSError("the disk is full")
            except OSError as error:
                self._warn(error)
                return
        self._labels[key] = label

    def close(self) -> None:
        """Delete the file."""
        if self._file is not None:
            self._file.close()

    def _allocate(self, tile: Tile) -> Tensor | int:
        """Allocate memory for a tile's momentum or, if none is left, an offset in the file."""
        self._free_bytes = min(self._free_bytes, machine.free_memory_bytes() - self._spare_bytes)
        if BF16_BYTES * tile.size <= self._free_bytes:
            self._free_bytes -= BF16_BYTES * tile.size
            return torch.frombuffer(mapped(BF16_BYTES * tile.size), dtype=torch.bfloat16)
        offset = self._file_bytes
        self._file_bytes += _pages_bytes(tile)
        return offset

    def _buffer(self, tile: Tile) -> memoryview:
        """This thread's buffer for a tile that is stored in the file. `mapped` allocates with mmap,
        so the buffer is aligned to pages.
        """
        if len(getattr(self._local, "pages", b"")) < _pages_bytes(tile):
            self._local.pages = mapped(_pages_bytes(tile))
        return memoryview(self._local.pages)[: _pages_bytes(tile)]

    def _descriptor(self) -> int:
        """The temporary file's descriptor. The file is created on first use."""
        with self._lock:
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0, dir=self._folder)  # noqa: SIM115
                if sys.platform == "linux":
                    import fcntl

                    # Bypass the page cache. It would double the cost of a merge, and a tile would
                    # be evicted before it is read again.
                    with suppress(OSError):
                        fcntl.fcntl(self._file, fcntl.F_SETFL, os.O_DIRECT)
            return self._file.fileno()

    def _warn(self, error: OSError) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "can't keep the outer optimizer's state in %s (%s), so merges rebuild it and are "
                "slower: free some space there, or use a machine with more memory",
                self._folder,
                error,
            )


def _pages_bytes(tile: Tile) -> int:
    return round_up(BF16_BYTES * tile.size, PAGE_BYTES)
