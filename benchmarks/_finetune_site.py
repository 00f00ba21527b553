"""A site of `thin_finetune.py`: `python _finetune_site.py MODEL KIND STEPS`. It knows no Atoll."""

import sys

import torch
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

name, kind, num_steps = sys.argv[1:]
samples = [{"input_ids": ids, "labels": ids} for ids in torch.load(f"{kind}.pt")]
arguments = TrainingArguments(
    kind,
    max_steps=int(num_steps),
    per_device_train_batch_size=2,
    save_strategy="no",
    use_cpu=True,
    disable_tqdm=True,
    logging_steps=50,
)
Trainer(AutoModelForCausalLM.from_pretrained(name), arguments, train_dataset=samples).train()
