"""A Trainer that learns to imitate a random network, and is far from done at half of its length.

The model notes each row that it gets. It is slower while `--notes`/brake exists, if that file
is newer than the model.
"""

import argparse
import os
import time
from pathlib import Path

import torch
from torch import nn

NUM_ROWS = 16_000


def rows_and_answers(count, seed):
    dice = torch.Generator().manual_seed(0)
    weights = torch.randn(32, 16, generator=dice) / 32**0.5
    rows = torch.randn(count, 32, generator=dice.manual_seed(seed))
    return rows, torch.tanh(rows @ weights)


class Student(nn.Module):
    def __init__(self, notes=None, step_s=0.0):
        super().__init__()
        torch.manual_seed(1)
        self.layers = nn.Sequential(
            nn.Linear(32, 64), nn.LayerNorm(64), nn.Tanh(), nn.Linear(64, 16)
        )
        self.notes, self.step_s = notes, step_s
        self.ignores_brake = notes and (notes / "brake").exists()

    def forward(self, rows, labels, numbers=None):
        if self.training and self.notes:
            with (self.notes / f"rows-{os.uname().nodename}").open("a") as file:
                file.write("".join(f"{number}\n" for number in numbers.tolist()))
            is_braked = (self.notes / "brake").exists() and not self.ignores_brake
            time.sleep(self.step_s * (50 if is_braked else 1))
        return {"loss": (self.layers(rows) - labels).square().mean()}


def examples(count, seed):
    rows, answers = rows_and_answers(count, seed)
    return [{"rows": rows[n], "labels": answers[n], "numbers": n} for n in range(count)]


if __name__ == "__main__":
    from transformers import Trainer, TrainingArguments

    parser = argparse.ArgumentParser()
    parser.add_argument("--notes", type=Path)
    parser.add_argument("--step_s", type=float, default=0.0)
    parser.add_argument("--epochs", type=float, default=1.0)
    parser.add_argument("--out", default="out")
    given = parser.parse_args()
    arguments = TrainingArguments(
        given.out,
        per_device_train_batch_size=8,
        gradient_accumulation_steps=2,
        num_train_epochs=given.epochs,
        learning_rate=5e-4,
        eval_strategy="steps",
        eval_steps=200,
        save_steps=200,
        metric_for_best_model="loss",
        disable_tqdm=True,
        use_cpu=True,
    )
    model = Student(given.notes, given.step_s)
    trainer = Trainer(model, arguments, None, examples(NUM_ROWS, 1), examples(64, 2))
    trainer.train()
    trainer.save_model()
