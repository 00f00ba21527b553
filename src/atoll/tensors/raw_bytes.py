"""The bytes of a CPU tensor as a buffer, without a copy.

The view keeps the tensor alive. Only little-endian machines work.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
from contextlib import suppress

import numpy as np
import torch
from torch import Tensor

assert sys.byteorder == "little", "payloads and digests are defined over little-endian bytes"

MAPPED_BYTES = 5 << 20
"""More than a tile in int4."""


def fresh_bytes(num_bytes: int) -> Tensor:
    """Uninitialised memory for a file. It comes from numpy, because torch asks for aligned blocks,
    which glibc rarely reuses for the next file of the same size.

    Larger files, such as those with exact values, get their own mapping, or each thread that has
    handled some would keep that much memory for ever. Mergers want that, and tell malloc so.
    """
    if num_bytes > MAPPED_BYTES and "MALLOC_MMAP_MAX_" not in os.environ:
        memory = mmap.mmap(-1, num_bytes, mmap.MAP_PRIVATE)
        with suppress(AttributeError, OSError):  # only Linux has this
            memory.madvise(mmap.MADV_HUGEPAGE)
        return torch.frombuffer(memory, dtype=torch.uint8)
    return torch.from_numpy(np.empty(num_bytes, np.uint8))


def byte_view(tensor: Tensor) -> memoryview:
    """A writable view of the tensor's bytes."""
    assert tensor.is_contiguous() and tensor.device.type == "cpu", "needs contiguous CPU memory"
    num_bytes = tensor.numel() * tensor.element_size()
    if num_bytes == 0:
        return memoryview(b"")
    array = (ctypes.c_ubyte * num_bytes).from_address(tensor.data_ptr())
    array.owner = tensor  # type: ignore[attr-defined]  # the memory lives as long as the view
    return memoryview(array).cast("B")
