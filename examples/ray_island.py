"""A Ray Train job whose workers together form one learner. Ray restarts them if they fail.

atoll init reef --sites 2 --tokens 200000
atoll syncer reef
python examples/ray_island.py --invite reef/run.invite --name site-a     # on each Ray cluster
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

import torch
from ray.train import FailureConfig, RunConfig, ScalingConfig
from ray.train.torch import TorchTrainer, get_device, prepare_model
from torch import nn

import atoll

BATCH_SIZE = 64


def train(config: dict[str, Any]) -> None:
    """Runs in every worker. Ray has set up `torch.distributed`."""
    model = nn.Sequential(nn.Linear(16, 128), nn.Tanh(), nn.Linear(128, 1))
    model = prepare_model(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    with atoll.join(model, optimizer, invite=config["invite"], name=config["name"]) as learner:
        on, step = True, 0
        while on:
            inputs = torch.randn(BATCH_SIZE, 16, device=get_device())
            loss = (model(inputs) - inputs.sin().sum(1, keepdim=True)).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            on = learner.step(tokens=BATCH_SIZE, loss=loss)
            if step % 100 == 0 or not on:
                print(f"step {step}  loss {loss.item():.4f}  run {learner.progress:.0%}")
            step += 1


def main() -> None:
    parser = argparse.ArgumentParser(description="A small regression as one site of a run.")
    parser.add_argument("--invite", type=Path, required=True, help="the run's invite")
    parser.add_argument("--name", required=True, help="a name that stays the same after a restart")
    parser.add_argument("--workers", type=int, default=2, help="number of worker processes")
    options = parser.parse_args()

    trainer = TorchTrainer(
        train,
        # Pass the invite's contents, because the workers' machines may not have the file.
        train_loop_config={"invite": atoll.read_invite(options.invite), "name": options.name},
        scaling_config=ScalingConfig(
            num_workers=options.workers, use_gpu=torch.cuda.is_available()
        ),
        run_config=RunConfig(failure_config=FailureConfig(max_failures=-1)),
    )
    trainer.fit()


if __name__ == "__main__":
    main()
