"""A site that pre-trains, leaves, and joins again with a fresh optimizer.

Arguments: the run's folder, and how it trains. Each process ends by writing the `eps` of its first
steps, before and after the restart.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

import atoll

SLOPES = torch.linspace(0, 2, 64).view(8, 8)
"""The gradient of each matrix. Its shards differ."""


class New(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(8))  # like an untrained norm layer
        self.table, self.matrix = nn.Parameter(torch.eye(8)), nn.Parameter(torch.eye(8))

    def forward(self) -> torch.Tensor:
        return (SLOPES * (self.table + self.matrix)).sum() + 0 * self.weight.sum()


def train(home: Path, how: str, num_merges: int) -> list[float]:
    model: Any = New()
    if how == "fsdp":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    others = [model.weight, model.table] if how == "muon" else model.parameters()
    adam = torch.optim.AdamW(others, 1e-3, betas=(0.9, 0.99))
    optimizers = [torch.optim.Muon([model.matrix]), adam] if how == "muon" else [adam]
    if how.startswith("zero"):
        os.environ |= {"DS_ACCELERATOR": "cpu", "LOCAL_RANK": os.environ["RANK"]}
        import deepspeed

        deepspeed.ops.__compatible_ops__.clear()  # or it compiles a helper for shared memory
        zero = {"stage": int(how[-1]), "reduce_bucket_size": 10**4, "allgather_bucket_size": 10**4}
        config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": zero}
        config["gradient_clipping"] = 0
        model, *optimizers = deepspeed.initialize(model=model, optimizer=adam, config=config)[:2]

    used: list[float] = []
    with atoll.join(model, optimizers, invite=home / "run.invite", name="a") as learner:
        adam.register_step_pre_hook(lambda *_: used.append(adam.param_groups[0]["eps"]))
        while learner.version < num_merges or len(used) < 30:
            if how.startswith("zero"):
                model.backward(model())
                model.step()
            else:
                model().backward()
                for optimizer in optimizers:
                    optimizer.step()
                    optimizer.zero_grad()
            learner.step(tokens=1)
            time.sleep(0.01)
    return used[:30]


def main() -> None:
    home, how = Path(sys.argv[1]), sys.argv[2]
    dist.init_process_group("gloo")
    record = {"at_first": train(home, how, num_merges=4), "restarted": train(home, how, 0)}
    with (home / "a.jsonl").open("a") as file:
        file.write(json.dumps(record) + "\n")


if __name__ == "__main__":
    main()
