"""Learns which description belongs to a function's name. The library has no command of its own."""

import sys

import sentence_transformers as library
from datasets import load_dataset
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

rows = load_dataset("json", data_files="inputs/train.jsonl", split="train[:5760]")
model = library.SentenceTransformer("inputs/minilm")
arguments = library.SentenceTransformerTrainingArguments(
    output_dir="out",
    learning_rate=float(sys.argv[1]),
    num_train_epochs=1,
    per_device_train_batch_size=16,
    warmup_steps=0.1,
    batch_sampler="no_duplicates",
    save_steps=100,
    save_total_limit=2,
    logging_steps=100,
)
pairs, loss = rows.select_columns(["instruction", "output"]), MultipleNegativesRankingLoss(model)
library.SentenceTransformerTrainer(model, arguments, pairs, loss=loss).train()
model.save_pretrained(f"{arguments.output_dir}/final")
