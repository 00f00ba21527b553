"""Hugging Face's Trainer. The options make the cases in the other tests."""

import argparse
import random

import reef
import torch
from transformers import Trainer, TrainingArguments

parser = argparse.ArgumentParser()
parser.add_argument("--sample", type=int, help="train on so many rows, chosen without a seed")
parser.add_argument("--short_at", help="this site lacks a row")
parser.add_argument("--shard", choices=["ann", "bob", "cy"])
parser.add_argument("--save_steps", type=int, default=10**6)
parser.add_argument("--resume")
parser.add_argument("--stream", action="store_true")
parser.add_argument("--epochs", type=int, default=1, help="and save after each")
parser.add_argument("--output_dir", default="out")
asked = parser.parse_args()


class Net(reef.Net):
    def forward(self, rows):
        return {"loss": super().forward(rows)}


rows = random.sample(reef.ROWS, asked.sample) if asked.sample else reef.ROWS
rows = rows[:-1] if asked.short_at == reef.SITE else rows
rows = rows[["ann", "bob", "cy"].index(asked.shard) :: 3] if asked.shard else rows
args = TrainingArguments(
    asked.output_dir,
    per_device_train_batch_size=reef.BATCH_SIZE,
    gradient_accumulation_steps=reef.ACCUMULATION,
    num_train_epochs=asked.epochs,
    save_strategy="epoch" if asked.epochs > 1 else "steps",
    max_steps=reef.NUM_STEPS if asked.stream else -1,
    learning_rate=reef.RATE,
    max_grad_norm=0,
    save_steps=asked.save_steps,
    use_cpu=True,
    report_to=[],
)
model = Net()
trainer = Trainer(
    model,
    args,
    lambda batch: {"rows": torch.tensor(batch)},
    reef.Stream() if asked.stream else rows,
)
reef.start_together()
trainer.train(resume_from_checkpoint=asked.resume)
reef.save(model.state_dict())
