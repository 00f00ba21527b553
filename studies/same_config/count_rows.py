"""A training script that knows nothing of Atoll, and writes down which samples it trains on."""

import argparse
import os
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

parser = argparse.ArgumentParser()
parser.add_argument("--trainer", choices=("transformers", "lightning"))
parser.add_argument("--rows", type=int)
parser.add_argument("--batch_s", type=float)
parser.add_argument("--workers", type=int, default=0)
options = parser.parse_args()
rows: Any = [
    {"row": row, "inputs": torch.full((8,), row / options.rows)} for row in range(options.rows)
]
BATCH_SIZE, BATCHES_PER_STEP = 4, 2


class Model(nn.Module):
    """Takes `batch_s` for a batch, and writes down its samples."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(*(nn.Linear(8, 8) for _ in range(8)))

    def forward(self, row: Tensor, inputs: Tensor) -> dict[str, Tensor]:
        time.sleep(options.batch_s)
        with Path(os.environ["ROWS_FILE"]).open("a") as file:
            file.write("".join(f"{each}\n" for each in row.tolist()))
        return {"loss": (self.layers(inputs) - inputs).square().mean()}


if options.trainer == "transformers":
    import transformers

    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        save_strategy="no",
        num_train_epochs=1,
        per_device_train_batch_size=BATCH_SIZE,
        gradient_accumulation_steps=BATCHES_PER_STEP,
        dataloader_num_workers=options.workers,
    )
    transformers.Trainer(Model(), arguments, train_dataset=rows).train()
else:
    import lightning

    class Module(lightning.LightningModule):  # type: ignore[misc]
        """The same for Lightning."""

        def __init__(self) -> None:
            super().__init__()
            self.model = Model()

        def training_step(self, batch: dict[str, Tensor]) -> Any:
            return self.model(**batch)["loss"]

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters())

    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ.get("WORLD_SIZE", "1")),
        max_epochs=1,
        accumulate_grad_batches=BATCHES_PER_STEP,
        enable_checkpointing=False,
    )
    loader = torch.utils.data.DataLoader(rows, BATCH_SIZE, True, num_workers=options.workers)
    trainer.fit(Module(), loader)
