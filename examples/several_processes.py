"""Several processes as one learner: each runs the same loop as `own_loop.py`.

atoll init reef --sites 3 --tokens 6000000
atoll syncer reef

export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1  # otherwise restarted processes may hang
torchrun --standalone --nproc-per-node 2 --max-restarts 9 \
    examples/several_processes.py --invite reef/run.invite --name site-a --shard
torchrun --standalone --nproc-per-node 2 --max-restarts 9 \
    examples/several_processes.py --invite reef/run.invite --name site-b
python examples/own_loop.py --invite reef/run.invite --name site-c

Use a separate terminal for each command. The run takes three minutes on two cores.
"""

from __future__ import annotations

import argparse

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import atoll

BATCH_SIZE = 64


def main() -> None:
    parser = argparse.ArgumentParser(description="A small regression as one site of a run.")
    parser.add_argument("--invite", required=True, help="the run's invite")
    parser.add_argument("--name", required=True, help="a name that stays the same after a restart")
    parser.add_argument("--shard", action="store_true", help="use FSDP2 instead of DDP")
    options = parser.parse_args()

    dist.init_process_group("gloo")  # "nccl" on GPUs
    rank = dist.get_rank()
    model: nn.Module = nn.Sequential(nn.Linear(16, 128), nn.Tanh(), nn.Linear(128, 128), nn.Tanh())
    model.append(nn.Linear(128, 1))
    model = fully_shard(model) if options.shard else nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    torch.manual_seed(rank)  # each process draws its own data

    with atoll.join(model, optimizer, invite=options.invite, name=options.name) as learner:
        on, step = True, 0
        while on:
            inputs = torch.randn(BATCH_SIZE, 16)
            loss = (model(inputs) - inputs.sin().sum(1, keepdim=True)).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            on = learner.step(tokens=BATCH_SIZE, loss=loss)
            if rank == 0 and (step % 100 == 0 or not on):
                print(f"step {step}  loss {loss.item():.4f}  run {learner.progress:.0%}")
            step += 1
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
