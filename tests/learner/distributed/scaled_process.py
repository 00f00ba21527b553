"""A site whose gradients are constant, so that Adam moves each weight by exactly its rate.

Arguments: the run's folder, the site's name, how it trains, and its number of steps. Each process
ends by writing how far each step moved the model, and the rate that the optimizer showed, in units
of the config's.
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

RATE = 0.01


class Pretrained(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.linspace(0.5, 1.5, 64))  # like a trained norm layer
        self.matrix = nn.Parameter(torch.eye(8))

    def forward(self) -> torch.Tensor:
        return self.weight.sum() + self.matrix.sum()


def main() -> None:
    home, name, how, num_steps = Path(sys.argv[1]), sys.argv[2], sys.argv[3], int(sys.argv[4])
    dist.init_process_group("gloo")
    model: Any = Pretrained()
    if how == "fsdp":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = own = torch.optim.AdamW(model.parameters(), RATE, weight_decay=0)
    scaler = torch.amp.GradScaler("cpu")
    if how.startswith("zero"):
        os.environ |= {"DS_ACCELERATOR": "cpu", "LOCAL_RANK": os.environ["RANK"]}
        import deepspeed

        deepspeed.ops.__compatible_ops__.clear()  # or it compiles a helper for shared memory
        zero = {"stage": int(how[-1]), "reduce_bucket_size": 10**4, "allgather_bucket_size": 10**4}
        config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": zero}
        model, optimizer, *_ = deepspeed.initialize(model=model, optimizer=own, config=config)

    moved, shown = [], []
    with atoll.join(model, optimizer, invite=home / "run.invite", name=name) as learner:
        while len(moved) < num_steps:
            loss = model()
            if how.startswith("zero"):
                model.backward(loss)
                model.step()
            else:
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
            with torch.no_grad():
                after = model()
            moved.append(round((loss.item() - after.item()) / 128 / RATE, 1))
            shown.append(own.param_groups[0]["lr"] / RATE)
            time.sleep(0.05)
            learner.step(tokens=1)
    with (home / f"{name}.jsonl").open("a") as file:
        file.write(json.dumps({"moved": moved, "shown": shown}) + "\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
