"""Lightning. The options make the cases in the other tests."""

import argparse

import lightning
import reef
import torch
from torch.utils.data import DataLoader

parser = argparse.ArgumentParser()
parser.add_argument("--save_steps", type=int, default=10**6)
parser.add_argument("--resume")
parser.add_argument("--restores_late", action="store_true")
parser.add_argument("--stream", action="store_true")
asked = parser.parse_args()


class Module(reef.Net, lightning.LightningModule):
    def training_step(self, rows):
        return self(rows)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), reef.RATE)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, reef.NUM_STEPS)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class Strategy(lightning.pytorch.strategies.SingleDeviceStrategy):
    restore_checkpoint_after_setup = asked.restores_late  # as with FSDP and DeepSpeed


module = Module()
saver = lightning.pytorch.callbacks.ModelCheckpoint(
    "out", "saved", every_n_train_steps=asked.save_steps
)
trainer = lightning.Trainer(
    strategy=Strategy(),
    accumulate_grad_batches=reef.ACCUMULATION,
    callbacks=[saver],
    logger=False,
    **{"max_steps": reef.NUM_STEPS} if asked.stream else {"max_epochs": 1},
)
rows = reef.Stream() if asked.stream else reef.ROWS
reef.start_together()
trainer.fit(module, DataLoader(rows, reef.BATCH_SIZE, not asked.stream), ckpt_path=asked.resume)
reef.save(module.state_dict())
