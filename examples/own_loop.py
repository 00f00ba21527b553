"""A PyTorch loop as one learner of a run. Atoll needs only the lines with `learner`.

atoll init reef --sites 2 --tokens 200000
atoll syncer reef
python examples/own_loop.py --invite reef/run.invite --name site-a      # and again as site-b
"""

from __future__ import annotations

import argparse

import torch
from torch import nn

import atoll

BATCH_SIZE = 64


def main() -> None:
    parser = argparse.ArgumentParser(description="A small regression as one site of a run.")
    parser.add_argument("--invite", required=True, help="the run's invite")
    parser.add_argument("--name", required=True, help="a name that stays the same after a restart")
    options = parser.parse_args()

    model = nn.Sequential(nn.Linear(16, 128), nn.Tanh(), nn.Linear(128, 128), nn.Tanh())
    model.append(nn.Linear(128, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

    with atoll.join(model, optimizer, invite=options.invite, name=options.name) as learner:
        on, step = True, 0
        while on:
            # Each learner gets different data, because `join` has set the seed.
            inputs = torch.randn(BATCH_SIZE, 16)
            loss = (model(inputs) - inputs.sin().sum(1, keepdim=True)).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            on = learner.step(tokens=BATCH_SIZE, loss=loss)
            if step % 100 == 0 or not on:
                print(f"step {step}  loss {loss.item():.4f}  run {learner.progress:.0%}")
            step += 1


if __name__ == "__main__":
    main()
