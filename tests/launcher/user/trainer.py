"""An ordinary Hugging Face Trainer with a tiny model, which evaluates after each of two epochs."""

import argparse
import os
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from transformers import Trainer, TrainingArguments

parser = argparse.ArgumentParser()
parser.add_argument("--data_dir", type=int, default=0, help="seeds the data")
parser.add_argument("--eval_batches", type=int, default=1)
parser.add_argument("--eval_batch_s", type=float, default=0)
parser.add_argument("--needs", type=Path, default=".", help="load until this file exists")
arguments = parser.parse_args()


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 2))

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        time.sleep(0.05 if self.training else arguments.eval_batch_s)
        return {"loss": nn.functional.cross_entropy(self.layers(inputs), labels)}


while not arguments.needs.exists():
    time.sleep(0.1)
torch.manual_seed(arguments.data_dir)
samples = [
    {"inputs": each, "labels": (each[:8].sum() > each[8:].sum()).long()}
    for each in torch.rand(1024, 16)
]
config = TrainingArguments(
    f"out-{os.environ['ATOLL_NAME']}",
    num_train_epochs=2,
    per_device_train_batch_size=8,
    gradient_accumulation_steps=2,
    learning_rate=3e-3,
    eval_strategy="epoch",
    save_strategy="no",
    use_cpu=True,
    report_to=[],
    disable_tqdm=True,
)
held_out = samples[: 8 * arguments.eval_batches]
Trainer(Net(), config, train_dataset=samples, eval_dataset=held_out).train()
Path(f"last-lines-{os.environ['ATOLL_NAME']}").touch()
