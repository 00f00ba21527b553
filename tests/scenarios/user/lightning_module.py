"""A Lightning script that knows nothing of Atoll. Its model has BatchNorm's statistics too."""

import argparse
from pathlib import Path

import lightning
import torch
from blobs import NUM_FEATURES, PARTS, Classifier, examples
from safetensors.torch import save_file
from torch.utils.data import DataLoader, TensorDataset


class Module(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.norm, self.classifier = torch.nn.BatchNorm1d(NUM_FEATURES), Classifier()

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        return self.classifier(self.norm(rows))

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(self(batch[0]), batch[1])

    def configure_optimizers(self) -> object:
        optimizer = torch.optim.AdamW(self.parameters())
        num_steps = self.trainer.estimated_stepping_batches
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 3e-3, total_steps=num_steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--output_dir", type=Path)
    parser.add_argument("--data", choices=PARTS, default="all")
    args = parser.parse_args()
    module, data = Module(), TensorDataset(*examples(4096, args.data, 1))
    trainer = lightning.Trainer(
        max_steps=400, accumulate_grad_batches=2, default_root_dir=args.output_dir
    )
    trainer.fit(module, DataLoader(data, 32, shuffle=True))
    save_file(module.state_dict(), args.output_dir / "model.safetensors")
