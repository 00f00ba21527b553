"""A loop that tells `attach` what it would do alone."""

import reef
import torch
from torch.utils.data import DataLoader

import atoll

model = reef.Net()
optimizer = torch.optim.Adam(model.parameters(), reef.RATE)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, reef.NUM_STEPS)
loader = DataLoader(reef.ROWS, reef.BATCH_SIZE, shuffle=True)
next(iter(loader))  # as scripts do to see a shape
reef.start_together()
facts = {"loader": loader, "epochs": 1, "accumulation": reef.ACCUMULATION}
with atoll.attach(model, optimizer, **facts) as learner:
    accumulation = learner.assignment.accumulation
    atoll.lr_by_progress(schedule, reef.NUM_STEPS)
    for number, rows in enumerate(loader, 1):
        (model(rows) / accumulation).backward()
        if number % accumulation == 0:
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
reef.save(model.state_dict())
