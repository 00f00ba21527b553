"""An ordinary PyTorch loop. It notes the samples that it trains on in `samples-SITE.txt`."""

import argparse
import os
import time
from pathlib import Path

import torch
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("--max_steps", type=int, default=256)
parser.add_argument("--step_s", type=float, default=0.05)
parser.add_argument("--behind", type=int, default=0, help="load until a site has taken these steps")
parser.add_argument("--needs", type=Path, default=".", help="load until this file exists")
parser.add_argument("--resume", action="store_true", help="save a checkpoint, and go on from it")
arguments = parser.parse_args()

torch.manual_seed(0)
inputs = torch.rand(4096, 16)
labels = (inputs[:, :8].sum(1) > inputs[:, 8:].sum(1)).long()
dataset = torch.utils.data.TensorDataset(inputs, labels, torch.arange(4096))
loader = torch.utils.data.DataLoader(dataset, batch_size=16, shuffle=True)
model = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 2))
optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
checkpoint = Path(f"checkpoint-{os.environ['ATOLL_NAME']}.txt")
first_step = int(checkpoint.read_text()) if checkpoint.exists() else 0

with Path(f"samples-{os.environ['ATOLL_NAME']}.txt").open("a", buffering=1) as notes:
    while not arguments.needs.exists() or arguments.behind > max(
        path.read_text().count("\n") for path in Path().glob("samples-*.txt")
    ):
        time.sleep(0.1)
    batches = iter(loader)
    for step in range(first_step, arguments.max_steps):
        batch, targets, indices = next(batches)
        nn.functional.cross_entropy(model(batch), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
        print(*indices.tolist(), file=notes)
        time.sleep(arguments.step_s)
        if arguments.resume and step % 16 == 15:
            checkpoint.write_text(str(step + 1))
        assert step < 40 or not Path("bug").exists(), "the script has a bug"
Path(f"last-lines-{os.environ['ATOLL_NAME']}").touch()
