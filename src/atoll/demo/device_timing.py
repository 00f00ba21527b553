"""Measures Atoll's speed and the free memory on a device, for `atoll doctor --device`.

Between training steps, a learner does two things with each *fragment* (part) of the model. It
*cuts* it, which computes and encodes the fragment's change (its pseudo-gradient), and it *installs*
the merged version. `time_stages` times both on one large tensor, without a syncer.

Under torchrun, all processes call it, and each has one shard of the tensor.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

from atoll.learner.channel import Channel
from atoll.learner.distributed.division import Division
from atoll.learner.distributed.model_access import ModelAccess
from atoll.learner.distributed.operations import Operations
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.setup import operations_for
from atoll.learner.distributed.storage import Storage
from atoll.learner.distributed.tasks import CutOperation, InstallOperation, Operation
from atoll.learner.local_model import LocalModel
from atoll.learner.site_model import site_model
from atoll.tensors import Layout
from atoll.tensors.fastest import FASTEST
from atoll.tensors.published import TileUpdate, Update
from atoll.tensors.tile_files import TileFile

SHARD_SHAPE = (6144, 4096)
"""The shape of each process's shard of the timed fragment. Times scale with the size."""
TIMEOUT_S = 300.0
"""The longest wait for another rank or a background thread."""


@dataclass(frozen=True, slots=True)
class Timed:
    """Measured times, in seconds per parameter of a model that is sharded over these processes."""

    cut_s: float
    """The wall-clock time of a cut."""
    install_s: float
    """The wall-clock time of an install."""
    stages_s: dict[str, float]
    """The first process's CPU time for each stage of a cut and an install."""
    why_slow: str
    """Why the fused kernels couldn't be used; empty if they could."""


def time_stages(device: torch.device, params: int) -> Timed:
    """Time a few cuts and installs of one fragment, without a syncer, and return the fastest.

    The kernels are chosen as for a model with `params` parameters.
    """
    ranks = Ranks(TIMEOUT_S) if dist.is_initialized() else Alone()
    shard = tensor = torch.zeros(SHARD_SHAPE, device=device)
    if dist.is_initialized():
        from torch.distributed.tensor import DTensor, Shard

        mesh = init_device_mesh(device.type, (ranks.size,))
        tensor = DTensor.from_local(shard, mesh, [Shard(0)])
    layout = Layout.from_tensors({"weight": tensor}, num_fragments=1)
    channel = Channel()  # carries wake-ups and errors from the background threads
    # `operations` executes cuts and installs, as it would between a learner's training steps.
    listing = LocalModel(None, (), {"weight": tensor}).list_pieces(ranks)
    division = Division(layout, site_model(ranks, listing, is_split=False).boxes_by_rank)
    access = ModelAccess(division, listing.weights, ranks)
    operations = operations_for(ranks, access, channel, Storage())
    # `FASTEST` compiles fused kernels if the model is large enough. Wait for that before timing.
    FASTEST.expect(num_parameters=params)
    FASTEST.settle()
    # Only rank 0 handles the fragment's files (one for each *tile*, or piece).
    tiles = layout.tiles[0] if ranks.is_first else ()

    def timed(operation: Operation) -> float:
        """Run an operation. Returns the slowest rank's time, in seconds per parameter."""
        ranks.exchange(None)  # a barrier, so that all ranks begin together
        began_s = time.monotonic()
        _carry_out(operations, operation if ranks.is_first else None, channel)
        return max(ranks.exchange(time.monotonic() - began_s)) / layout.numel  # type: ignore[no-any-return]

    operations.start()
    try:
        # Install zeros as version 0, because a cut is the difference from the installed version.
        zeros = [TileUpdate(TileFile.of("bf16", torch.zeros(tile.size))) for tile in tiles]
        initial = Update(version=0, digest="", tiles=zeros)
        timed(InstallOperation(fragment=0, rule="set", update=initial))  # overwrites the tensor
        timings = []
        for version in range(1, 4):
            shard.normal_()  # stands in for training
            operations.spent_s.clear()
            cut = CutOperation(fragment=0, codec="int4")
            cut_s = timed(cut)
            files = cut.files.result() if ranks.is_first else []
            # Install our own pseudo-gradient as the next version, as if it had been merged.
            # As in training, the rule "keep" adds a difference to the tensor. It subtracts the
            # `accepted` cut, times `scale`, because the tensor already contains that change.
            updates = [TileUpdate(increments=(file,)) for file in files]
            update = Update(version, digest="", tiles=updates)
            install_s = timed(
                InstallOperation(fragment=0, rule="keep", update=update, accepted=cut, scale=1.0)
            )
            stages_s = {
                name: spent_s / layout.numel for name, spent_s in operations.spent_s.items()
            }
            timings.append(Timed(cut_s, install_s, stages_s, why_slow=FASTEST.trouble))
        return min(timings, key=lambda timing: timing.cut_s + timing.install_s)
    finally:
        operations.stop(TIMEOUT_S)


def _carry_out(operations: Operations, operation: Operation | None, channel: Channel) -> None:
    """Run one cut or install to completion. All ranks call this; only rank 0 has `operation`."""
    if operation is not None:
        operations.order(operation)
    while not operations.ready:  # the background threads are still preparing it
        channel.wake.wait(TIMEOUT_S)
        channel.wake.clear()
        channel.raise_if_crashed()
    operations.carry_out(num_operations=1)
    operations.settle()  # wait for the part that runs in the background
    channel.raise_if_crashed()  # raises the errors of those threads


def free_device_bytes(device: torch.device) -> int | None:
    """The device's free memory, if torch can tell."""
    mem_get_info = getattr(getattr(torch, device.type, None), "mem_get_info", None)
    return None if mem_get_info is None else int(mem_get_info(device)[0])
