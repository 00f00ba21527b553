"""A loop that knows nothing of Atoll. It imports a simulator, but learns from labels."""

import sys
import types

import reef
import torch
from torch.utils.data import DataLoader

sys.modules["gymnasium"] = types.ModuleType("gymnasium")
model = reef.Net()
optimizer = torch.optim.Adam(model.parameters(), reef.RATE)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, reef.NUM_STEPS)
loader = DataLoader(reef.ROWS, reef.BATCH_SIZE * reef.ACCUMULATION, shuffle=True)
reef.start_together()
for rows in loader:
    model(rows).backward()
    optimizer.step()
    optimizer.zero_grad()
    schedule.step()
reef.save(model.state_dict())
