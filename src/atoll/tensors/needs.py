"""Estimates the memory and disk space that Atoll adds to a training process.

A *buffer* here is scratch memory for one fragment (the part of the model that is merged at once),
on its way into or out of the model. This module doesn't import torch, because `atoll plan` uses it.
"""

from __future__ import annotations

from typing import NamedTuple

from atoll.tensors.settings import Codec
from atoll.tensors.sizes import encoded_bytes

MAX_BUFFERS = 4
"""The most buffers per device. With this many, a learner hardly ever waits for a buffer."""
LITTLE_BYTES = 32 << 20
"""A device may always use this much memory for buffers, however small the model is."""
IN_TRANSIT = 1.5
"""A site's peak memory for uploads and downloads, in encoded copies of the model (measured with
`benchmarks/large_island.py`).
"""
LIFTED_BYTES_PER_PARAM = 24
"""The memory that the syncer's `lifted` rule needs per parameter of the matrix that it is working
on (measured with `benchmarks/large_syncer.py --rule lifted`)."""
DISK_SHARE = 0.25
"""The share of the free disk that optional files may take: a site's copy of the model, or the
snapshots for rollbacks. A trainer's checkpoint with Adam's state is three times such a copy.
"""


def num_buffers(buffer_bytes: int, num_held: int) -> int:
    """How many buffers for fragments a learner allocates on a device that holds `num_held` of the
    model's values. The budget is one byte per value. Fragments aren't exactly equal, so it rounds
    up a little.
    """
    budget_bytes = max(num_held, LITTLE_BYTES)
    num_fitting = int(budget_bytes / max(1, buffer_bytes) + 0.05)
    return min(MAX_BUFFERS, max(1, num_fitting))


class Needs(NamedTuple):
    """The memory and disk space, in bytes, that Atoll adds to a training process. `atoll.join`,
    `atoll plan` and `atoll doctor` all use this estimate.
    """

    host: int
    """All memory on the host, including `pinned` and `set_aside`."""
    pinned: int
    """Pinned (page-locked) host memory, for copies from and to a GPU."""
    set_aside: int
    """Host memory that holds the site's own weights while the merged weights are evaluated or
    saved.
    """
    device: int
    """GPU memory."""
    disk: int
    """Disk space for an optional copy of the merged model."""


def process_needs(
    num_owned: int, own_bytes: int, buffer_bytes: int, num_held: int, has_gpu: bool, codec: Codec
) -> Needs:
    """Estimate the extra memory and disk space for one training process.

    The process is responsible for sending `num_owned` of the model's values. They take `own_bytes`
    in the model's dtype, and at most `buffer_bytes` in any one fragment. `num_held` counts the
    values on its device, which under DDP are more than it owns.
    """
    buffers = num_buffers(buffer_bytes, num_held)
    # With fewer than `MAX_BUFFERS` on the device, there is one more buffer on the host. See
    # `BufferPool.allocate`.
    spare_bytes = buffer_bytes if buffers < MAX_BUFFERS else 0
    shard_bytes = encoded_bytes("fp32", num_owned)  # the process's share of the merged model
    host = shard_bytes + own_bytes + round(IN_TRANSIT * encoded_bytes(codec, num_owned))
    if not has_gpu:
        host += buffers * buffer_bytes + spare_bytes
        return Needs(host=host, pinned=0, set_aside=own_bytes, device=0, disk=shard_bytes)
    # torch rounds pinned memory up to a power of two.
    pinned = 1 << (spare_bytes - 1).bit_length() if spare_bytes else 0
    return Needs(
        host=host + pinned,
        pinned=pinned,
        set_aside=own_bytes,
        device=buffers * buffer_bytes,
        disk=shard_bytes,
    )
