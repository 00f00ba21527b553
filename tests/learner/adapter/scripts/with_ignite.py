"""Ignite, for the adapter in `examples/adapter`. The script knows nothing of Atoll."""

import reef
import torch
from ignite.engine import Events, create_supervised_trainer
from ignite.handlers import LRScheduler
from torch.utils.data import DataLoader

model = reef.Net()
optimizer = torch.optim.Adam(model.parameters(), reef.RATE)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, reef.NUM_STEPS)
trainer = create_supervised_trainer(
    model,
    optimizer,
    lambda loss, _: loss,  # the model returns its own loss
    prepare_batch=lambda rows, **_: (rows, None),
    gradient_accumulation_steps=reef.ACCUMULATION,
)
trainer.add_event_handler(Events.ITERATION_STARTED(every=reef.ACCUMULATION), LRScheduler(schedule))
loader = DataLoader(reef.ROWS, reef.BATCH_SIZE, shuffle=True)
reef.start_together()
trainer.run(loader, max_epochs=1)
reef.save(model.state_dict())
