"""One of several processes of a learner: trains until a stop file appears, then writes its state.

Arguments: how the model is distributed, invite, name, stop file, record file. The first process
also writes a digest of each fragment of the merged model after its install.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    parallelize_module,
)

import atoll
from atoll.learner.distributed.ranks import Ranks
from atoll.learner.distributed.shard import ModelShard
from atoll.learner.distributed.together import Together
from atoll.learner.learner import Learner
from atoll.learner.scaled_steps import ScaledSteps
from atoll.learner.site_options import SiteOptions
from atoll.tensors.describe import tensors_of
from atoll.tensors.flat import gather
from tiled import digest_of


def spread(model: nn.Module, how: str) -> tuple[nn.Module, dist.ProcessGroup | None, int]:
    """The distributed model, the group that shares data, and the number of this group's data."""
    size, rank = dist.get_world_size(), dist.get_rank()
    if how in ("ddp", "streams"):
        return nn.parallel.DistributedDataParallel(model), None, rank
    if how == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (size,)))
        return model, None, rank
    if how == "hsdp":
        mesh = init_device_mesh("cpu", (2, size // 2), mesh_dim_names=("replica", "shard"))
        fully_shard(model, mesh=mesh)
        return model, None, rank
    mesh = init_device_mesh("cpu", (size // 2, 2), mesh_dim_names=("data", "tensor"))
    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    parallelize_module(model, mesh["tensor"], plan)
    fully_shard(model, mesh=mesh["data"])
    return model, mesh["tensor"].get_group(), mesh["data"].get_local_rank()


def items(learner: Learner, how: str) -> Iterator[int]:
    """The items for this process, if the run leases streams."""
    if how != "streams":
        while True:
            yield 0
    for shard in learner.streams(2):
        yield from shard.read(range(40))


def whole(tensor: Tensor) -> Tensor:
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def harm(fault: str) -> None:
    """Make the second process die, crash or dawdle in the middle of an operation."""
    what, method = fault.split(" in ")
    owner = Ranks if method in ("receive_into", "send") else ModelShard
    honest = getattr(owner, method)

    def harmed(*arguments: object) -> object:
        if what == "dies":
            os._exit(9)
        if what == "crashes":
            raise MemoryError("no memory for this tile")
        time.sleep(0.3)
        return honest(*arguments)

    if dist.get_rank() == 1:
        setattr(owner, method, harmed)


def main() -> None:
    how, invite, name, stop, record = *sys.argv[1:4], Path(sys.argv[4]), Path(sys.argv[5])
    logging.basicConfig(level=logging.INFO)
    dist.init_process_group("gloo")
    torch.manual_seed(1)
    model: nn.Module = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))
    model, peers, data_rank = spread(model, how)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    options = SiteOptions(same_data=peers, leave_on=(signal.SIGTERM,), checkpoint=record.parent)
    spy = patch.object(ScaledSteps, "warm_up", autospec=True, side_effect=ScaledSteps.warm_up)
    with (
        spy as warm_up,
        atoll.join(model, optimizer, invite=invite, name=name, options=options) as learner,
        record.open("a", buffering=1) as out,
    ):
        data = torch.Generator().manual_seed(learner.data_seed + data_rank)
        operations, fault = learner._runtime._processes.operations, os.environ.get("FAULT", "")
        if " in " in fault:
            harm(fault)
        held = list(operations.versions)
        steps, remainders = 0, set()
        for item in items(learner, how):
            remainders.add(item % 2)
            inputs = torch.randn(8, 16, generator=data)
            loss = (model(inputs) - inputs[:, :4]).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            is_last = dist.get_rank() == dist.get_world_size() - 1
            if is_last and stop.exists() and not learner.notice.is_given:
                os.kill(os.getpid(), signal.SIGTERM)  # one of them is told, and all leave
            is_on = learner.step(tokens=8, loss=loss.detach())
            steps += 1
            for fragment in [at for at, was in enumerate(held) if was != operations.versions[at]]:
                held[fragment] = operations.versions[fragment]
                with learner.merged():
                    assert (fault, dist.get_rank()) != ("evaluation", 1), "it fails alone"
                    tensors = {key: whole(each).clone() for key, each in tensors_of(model).items()}
                # Until every fragment has been merged, that may be the learner's own model.
                if dist.get_rank() == 0 and min(operations.versions) > 0:
                    digest = digest_of(gather(operations.model.layout, fragment, tensors))
                    print(json.dumps([fragment, held[fragment], digest]), file=out)
            if not is_on:
                break
            time.sleep(0.01)  # the step time
    assert isinstance(learner._runtime._processes, Together)
    told: dict[str, object] = {
        "rank": dist.get_rank(),
        "steps": steps,
        "progress": learner.progress,
    }
    told |= {"tokens": learner._runtime._processes.tokens, "version": learner.version}
    told |= {"warms_up": warm_up.called, "remainders": sorted(remainders)}
    replica = torch.cat([whole(each).detach().reshape(-1) for each in model.parameters()])
    with record.open("a") as out:
        print(json.dumps({**told, "model": digest_of(replica)}), file=out)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
