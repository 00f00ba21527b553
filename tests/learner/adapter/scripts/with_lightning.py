"""Lightning. The options make the cases in the other tests."""

import argparse
from typing import Any

import lightning
import reef
import torch
from torch.utils.data import DataLoader

parser = argparse.ArgumentParser()
parser.add_argument("--save_steps", type=int, default=10**6)
parser.add_argument("--resume")
parser.add_argument("--restores_late", action="store_true")
parser.add_argument("--stream", action="store_true")
parser.add_argument("--epochs", type=int, default=1, help="divide the rows, and count epochs")
asked = parser.parse_args()


class Module(reef.Net, lightning.LightningModule):
    def training_step(self, rows):
        return self(rows)

    def validation_step(self, rows):
        with open(f"{reef.SITE}.validated", "a") as file:  # noqa: PTH123
            print(self.current_epoch, file=file)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), reef.RATE)
        interval, length = ("epoch", asked.epochs) if asked.epochs > 1 else ("step", reef.NUM_STEPS)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, length)
        return [optimizer], [{"scheduler": schedule, "interval": interval}]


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
    num_sanity_val_steps=0,
    val_check_interval=1.0 if asked.stream else 0.5,
    **{"max_steps": reef.NUM_STEPS} if asked.stream else {"max_epochs": asked.epochs},
)
rows = reef.Stream() if asked.stream else reef.ROWS[: reef.NUM_ROWS // asked.epochs]
reef.start_together()
held_out: Any = [0]
loaders = DataLoader(rows, reef.BATCH_SIZE, not asked.stream), DataLoader(held_out)
trainer.fit(module, *loaders, ckpt_path=asked.resume)
reef.save(module.state_dict())
