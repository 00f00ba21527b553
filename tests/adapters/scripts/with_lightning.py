"""Lightning. The options make a case in `test_length.py`."""

import argparse

import lightning
import reef
import torch
from torch.utils.data import DataLoader

parser = argparse.ArgumentParser()
parser.add_argument("--save_steps", type=int, default=10**6)
parser.add_argument("--resume")
asked = parser.parse_args()


class Module(reef.Net, lightning.LightningModule):
    def training_step(self, rows):
        return self(rows)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), reef.RATE)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, reef.NUM_STEPS)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


module = Module()
saver = lightning.pytorch.callbacks.ModelCheckpoint(
    "out", "saved", every_n_train_steps=asked.save_steps
)
trainer = lightning.Trainer(
    max_epochs=1, accumulate_grad_batches=reef.ACCUMULATION, callbacks=[saver], logger=False
)
reef.start_together()
trainer.fit(module, DataLoader(reef.ROWS, reef.BATCH_SIZE, shuffle=True), ckpt_path=asked.resume)
reef.save(module.state_dict())
