"""An unedited loop whose batches are too small for slices. It counts its own steps."""

import argparse
import itertools

import reef
import torch
from torch.utils.data import DataLoader

parser = argparse.ArgumentParser()
parser.add_argument("--accumulation", type=int, default=8)
parser.add_argument("--max_steps", type=int, default=reef.NUM_STEPS)
parser.add_argument("--no_loader", action="store_true", help="read the rows in a fixed order")
asked = parser.parse_args()

model = reef.Net()
optimizer = torch.optim.Adam(model.parameters(), reef.RATE)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, asked.max_steps)
loader = DataLoader(reef.ROWS, 2, shuffle=True, generator=torch.Generator().manual_seed(0))
batches = iter(torch.tensor(reef.ROWS).split(2) if asked.no_loader else loader)
reef.start_together()
for _ in range(asked.max_steps):
    for rows in itertools.islice(batches, asked.accumulation):
        (model(rows) / asked.accumulation).backward()
    optimizer.step()
    optimizer.zero_grad()
    schedule.step()
reef.save(model.state_dict())
