"""A site of `twin.py`: `python _twin_site.py NUMBER STEP_S PARAMS`, alone or under torchrun."""

from __future__ import annotations

import json
import logging
import os
import sys
import time
from collections.abc import Mapping
from itertools import count
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import Tensor, nn

import atoll
from atoll.core import settings

WIDTH, NUM_BLOCKS = 256, 16
NUMEL = NUM_BLOCKS * 8 * WIDTH**2
NUM_COLUMNS, MAX_SITES = 16, 8
"""Site n moves column n. All sites move the last eight, so that their work agrees."""
MOVE = 1e-5
STEP_TOKENS = 1000
"""For a whole site. All sites have the same batch, so that equal shares are right."""


def pretrained() -> nn.Module:
    """The same weights at every site, as if from a checkpoint in bf16."""
    torch.manual_seed(0)
    model = nn.Sequential()
    for _ in range(NUM_BLOCKS):
        up, down = nn.Linear(WIDTH, 4 * WIDTH, bias=False), nn.Linear(4 * WIDTH, WIDTH, bias=False)
        model.append(nn.Sequential(nn.RMSNorm(WIDTH), up, down))
    for parameter in model.parameters():
        parameter.detach().normal_(0, 0.02)
    return model.bfloat16().float()


def steps_of_sites(weights: Mapping[str, Tensor]) -> list[float]:
    """How many steps' worth each column has moved."""
    moved = torch.zeros(NUM_COLUMNS)
    for name, first in pretrained().state_dict().items():
        moved += (weights[name] - first).view(-1, NUM_COLUMNS).sum(0)
    return [float(column) * NUM_COLUMNS / NUMEL / MOVE for column in moved]


def main(number: int, step_s: float, params: float) -> None:
    settings.FRAGMENT_NUMEL = int(settings.FRAGMENT_NUMEL * NUMEL / params)  # as many as at size
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
    model, move = pretrained(), torch.zeros(NUM_COLUMNS)
    move[number] = move[MAX_SITES:] = MOVE
    num_tokens = STEP_TOKENS // int(os.environ.get("WORLD_SIZE", "1"))
    loaded_s = time.monotonic()
    with atoll.join(model) as learner:
        due_s = time.monotonic()
        wait_s = due_s - loaded_s
        for num_steps in count(1):  # noqa: B007  # it is reported below
            for parameter in model.parameters():
                parameter.detach().view(-1, NUM_COLUMNS).add_(move)
            due_s += step_s  # by the clock, so that all sites train equally fast
            time.sleep(max(0.0, due_s - time.monotonic()))
            if not learner.step(tokens=num_tokens):
                break
    if os.environ.get("RANK", "0") == "0":
        save_file(model.state_dict(), f"{number}.safetensors")
        Path(f"{number}.json").write_text(json.dumps({"wait_s": wait_s, "num_steps": num_steps}))
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3]))
