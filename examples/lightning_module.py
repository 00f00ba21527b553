"""A LightningModule as a learner. Atoll needs only the two marked lines.

atoll init bytes --sites 2 --tokens 3000000
atoll syncer bytes
python examples/lightning_module.py --invite bytes/run.invite --name site-a --text input.txt

Run the last command at a second site too, as site-b.
"""

from __future__ import annotations

import argparse
import math
from pathlib import Path

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from atoll.integrations.lightning import AtollCallback  # atoll: one

CONTEXT, WIDTH = 32, 64


class NextByte(LightningModule):
    """Predicts the next byte."""

    def __init__(self) -> None:
        super().__init__()
        self.bytes, self.memory = nn.Embedding(256, WIDTH), nn.GRU(WIDTH, WIDTH, batch_first=True)
        self.head = nn.Linear(WIDTH, 256)

    def training_step(self, batch: list[Tensor], _: int) -> Tensor:
        (window,) = batch
        states, _ = self.memory(self.bytes(window[:, :-1]))
        loss = nn.functional.cross_entropy(self.head(states).flatten(0, 1), window[:, 1:].flatten())
        self.log("loss", loss, prog_bar=True)
        return loss

    def configure_optimizers(self) -> dict[str, object]:
        optimizer = torch.optim.AdamW(self.parameters(), lr=3e-3)
        num_steps = self.trainer.estimated_stepping_batches
        schedule = torch.optim.lr_scheduler.LambdaLR(
            optimizer, lambda step: 0.55 + 0.45 * math.cos(math.pi * step / num_steps)
        )
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Train a small model on bytes, together with others."
    )
    parser.add_argument("--invite", required=True, help="the run's invite")
    parser.add_argument("--name", required=True, help="a name that stays the same after a restart")
    parser.add_argument("--text", type=Path, required=True, help="any file of text")
    options = parser.parse_args()

    text = torch.frombuffer(bytearray(options.text.read_bytes()), dtype=torch.uint8).long()
    windows = TensorDataset(text[: len(text) // CONTEXT * CONTEXT].view(-1, CONTEXT))
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=1000,
        accumulate_grad_batches=2,
        enable_checkpointing=False,
        logger=False,
        callbacks=[AtollCallback(options.invite, name=options.name)],  # atoll: two
    )
    trainer.fit(NextByte(), DataLoader(windows, batch_size=16, shuffle=True))
    print(f"loss {trainer.callback_metrics['loss']:.3f} after {trainer.global_step} steps")


if __name__ == "__main__":
    main()
