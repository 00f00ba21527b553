"""One process of a learner on a GPU: trains to the end, and writes what it saw.

Arguments: invite, record file, device, and any of the options that `main` looks for. With
`pretend`, it installs the pretend GPU. Otherwise it has to be started on the software one.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard

import atoll
import pretend_gpu
import soft_gpu
from atoll.learner.distributed import devices
from atoll.tensors import needs

WIDTH = 16
WAITS = {
    "wait_stream": (pretend_gpu.Stream, lambda *_: None),
    "wait_event": (pretend_gpu.Stream, lambda *_: None),
    "query": (pretend_gpu.Event, lambda *_: True),
}
"""For each way to wait, a stand-in with which Atoll behaves as if it had left that wait out."""


def new_model() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))


def loss_of(model: nn.Module, device: str = "cpu") -> Tensor:
    """The task is to reverse a vector. An untrained model has a loss of about 1.2."""
    inputs = torch.randn(64, WIDTH).to(device, next(model.parameters()).dtype)
    return (model(inputs) - inputs.flip(1)).float().square().mean()


def spread_over_two_gpus(model: nn.Module) -> None:
    last = list(model.children())[-1].to("cuda:1")
    last.register_forward_pre_hook(lambda _, inputs: inputs[0].to("cuda:1"))
    last.register_forward_hook(lambda _, __, output: output.to("cuda:0"))


def main() -> None:
    invite, record, device, *options = sys.argv[1:]
    is_pretend, new_waits = "pretend" in options, []
    if is_pretend:
        pretend_gpu.install()
    else:
        soft_gpu.watch_waits(new_waits.append)
    removed = WAITS.keys() & options
    for name in removed:
        setattr(WAITS[name][0], name, WAITS[name][1])
    if removed:
        devices.POLL_S = 0.3  # or a background thread may see a copy end before the next step
    if "WORLD_SIZE" in os.environ:
        device = f"cuda:{os.environ['RANK']}"
        torch.cuda.set_device(device)
        dist.init_process_group("gloo" if is_pretend else "nccl")
    if "bf16" in options:
        torch.set_default_dtype(torch.bfloat16)
    model: nn.Module = new_model().to(device)
    if "spread" in options:  # as device_map="auto" does
        spread_over_two_gpus(model)
    if "ddp" in options:
        model = nn.parallel.DistributedDataParallel(model)
    if "fsdp" in options:
        fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    if "bf16" not in options:
        needs.LITTLE_BYTES = 0  # as with a large model, cuts then go to pinned memory
    island = atoll.SiteOptions(checkpoint=Path(record).parent)
    waits: list[str] = []
    try:
        with atoll.join(model, optimizer, invite=invite, name="ann", options=island) as learner:
            for step in range(10**6):
                loss = loss_of(model, device)
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                new_waits.clear()
                # A loss may have the shape [1], as with DataParallel.
                if not learner.step(tokens=torch.ones((), device=device), loss=loss[None]):
                    break  # this step may wait, to install the final model
                waits += new_waits
                if removed and pretend_gpu.faults:
                    sys.exit()
                if step == 5 and "evaluates" in options:
                    with learner.merged():
                        loss_of(model, device)
                if step == 2 and "moved" in options:  # as some trainers do, to make room
                    model.to("cpu")
                    model.to(device)
        whole = [getattr(each, "full_tensor", each.detach)() for each in model.parameters()]
        seen = {"model": [each.cpu().tolist() for each in whole], "loss": learner.loss}
    except (Exception, SystemExit) as error:
        if not removed:
            raise
        seen = {"error": str(error)}
    if is_pretend:
        seen["faults"] = sorted(pretend_gpu.faults)
    else:
        contexts = [f"cuda:{gpu}" for gpu in (0, 1) if soft_gpu.library().has_context(gpu)]
        seen |= {"waits": sorted(set(waits)), "device": device, "contexts": contexts}
    with Path(record).open("a") as out:
        out.write(json.dumps(seen) + "\n")  # one write, because all ranks append to this file
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
