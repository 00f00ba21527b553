"""Low-level CPU memory for tensors: zero-copy byte views, and allocation outside malloc's heap.

`byte_view` lets sockets, files and hashes use a tensor's memory directly. The other functions
allocate large buffers with mmap, so that a long-running process doesn't fragment its heap. Only
little-endian machines are supported.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
import tempfile
import weakref
from collections import deque
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from atoll.core.arithmetic import round_up

assert sys.byteorder == "little", "payloads and digests are defined over little-endian bytes"

GRAIN_BYTES = 1 << 18
"""Buffers of at least this size get their own memory mapping, rounded up to a multiple of it."""
KEPT_MAPPINGS, LARGEST_KEPT_BYTES = 512, 5 << 20
"""How many freed mappings are kept for reuse, because fresh pages are slow, and up to what size.
The size fits one tile in int4.
"""
WIPE_ON_FORK = 18
"""Linux's MADV_WIPEONFORK."""

_unused = deque[mmap.mmap](maxlen=KEPT_MAPPINGS)


def fresh_bytes(num_bytes: int, recycle: bool = True) -> Tensor:
    """Allocate an uninitialised uint8 tensor for a tile's file. With `recycle`, the memory is
    kept for reuse once the tensor is freed.

    Files are allocated by one thread and freed by another. With malloc, each thread's arena would
    stay as large as it has ever been, so large files use mmap. Merger processes tell malloc to use
    one heap instead (`syncer/merger/process.py`).
    """
    if num_bytes < GRAIN_BYTES or "MALLOC_MMAP_MAX_" in os.environ:
        # From numpy, because glibc rarely reuses the aligned blocks that torch asks for.
        return torch.from_numpy(np.empty(num_bytes, np.uint8))
    size = round_up(num_bytes, GRAIN_BYTES)
    memory = _unused_or_new(size)
    array = np.frombuffer(memory, np.uint8, num_bytes)
    if recycle and size <= LARGEST_KEPT_BYTES:
        weakref.finalize(array, _unused.append, memory)
    return torch.from_numpy(array)


def _unused_or_new(num_bytes: int) -> mmap.mmap:
    for memory in _unused.copy():
        if len(memory) == num_bytes:
            with suppress(ValueError):  # another thread was quicker
                _unused.remove(memory)
                return memory
    return mapped(num_bytes)


def private_floats(numel: int) -> Tensor:
    """Allocate an fp32 tensor that forked processes, such as DataLoader workers, don't inherit on
    Linux. With copy-on-write, they would otherwise keep an old copy of every page that we change.
    """
    memory = mapped(4 * max(1, numel))  # a mapping can't be empty
    if sys.platform == "linux":
        with suppress(OSError):
            memory.madvise(WIPE_ON_FORK)
    return torch.from_numpy(np.frombuffer(memory, np.float32, numel))


def bytes_in_file(num_bytes: int, folder: Path) -> Tensor:
    """Allocate a uint8 tensor in a file without a name, which disappears with the tensor. The
    operating system only keeps it in memory while there is room.
    """
    size = max(1, num_bytes)  # a mapping can't be empty
    with tempfile.TemporaryFile(dir=folder) as file:
        file.truncate(size)
        if sys.platform == "linux":  # otherwise a full disk would crash the process at a write
            os.posix_fallocate(file.fileno(), 0, size)
        return torch.from_numpy(np.frombuffer(mmap.mmap(file.fileno(), size), np.uint8, num_bytes))


def mapped(num_bytes: int) -> mmap.mmap:
    """Allocate memory with mmap. Large, long-lived blocks would fragment the heap."""
    memory = mmap.mmap(-1, num_bytes, mmap.MAP_PRIVATE)
    with suppress(AttributeError, OSError):  # only Linux has this
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def byte_view(tensor: Tensor) -> memoryview:
    """A writable view of a CPU tensor's bytes, without a copy. The view keeps the tensor alive."""
    assert tensor.is_contiguous() and tensor.device.type == "cpu", "needs contiguous CPU memory"
    num_bytes = tensor.numel() * tensor.element_size()
    if num_bytes == 0:
        return memoryview(b"")
    array = (ctypes.c_ubyte * num_bytes).from_address(tensor.data_ptr())
    array.owner = tensor  # type: ignore[attr-defined]  # the memory lives as long as the view
    return memoryview(array).cast("B")
