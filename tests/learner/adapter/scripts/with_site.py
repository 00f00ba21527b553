"""The loop of `unedited.py`, which states the facts that Atoll guesses there."""

import reef
import torch
from torch.utils.data import DataLoader

import atoll

model = reef.Net()
optimizer = torch.optim.Adam(model.parameters(), reef.RATE)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, reef.NUM_STEPS)
loader = DataLoader(reef.ROWS, reef.BATCH_SIZE * reef.ACCUMULATION, shuffle=True)
reef.start_together()
site = atoll.Site()
site.assign(atoll.Job(atoll.data_of(loader), epochs=1, ends_itself=True))
site.join(model, optimizer)
site.share(loader)
for rows in loader:
    site.begin_batch(rows)
    model(rows).backward()
    optimizer.step()
    optimizer.zero_grad()
    schedule.step()
    if not site.step():
        break
site.close()
reef.save(model.state_dict())
