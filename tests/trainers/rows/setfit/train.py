"""Learns a few classes from 32 texts each. The library has no command of its own."""

import sys

from datasets import load_dataset
from labels import labelled
from setfit import SetFitModel, Trainer, TrainingArguments, sample_dataset

rate, _, output = sys.argv[1:]
rows = load_dataset("json", data_files="inputs/train.jsonl", split="train").map(labelled)
model = SetFitModel.from_pretrained("inputs/minilm")
arguments = TrainingArguments(batch_size=16, num_epochs=1, body_learning_rate=float(rate))
Trainer(model=model, args=arguments, train_dataset=sample_dataset(rows, num_samples=32)).train()
model.save_pretrained(output)
