"""An ordinary script for `Trainer`, which knows nothing of Atoll. --tp shards the model."""

import sys
from pathlib import Path

import torch
import transformers

parser = transformers.HfArgumentParser(transformers.TrainingArguments)
parser.add_argument("--tp", type=int, default=0)
parser.add_argument("--lora", action="store_true")
arguments, own = parser.parse_args_into_dataclasses(sys.argv[1:])
sharding = {"distributed_config": transformers.DistributedConfig(tp_size=own.tp)} if own.tp else {}
model = transformers.AutoModelForCausalLM.from_pretrained(
    "model", attn_implementation="eager", experts_implementation="eager", **sharding
)
if own.lora:
    import peft

    model = peft.get_peft_model(model, peft.LoraConfig(target_modules="all-linear"))


def windows(name):
    text = torch.tensor(list(Path(name).read_bytes()))
    return [{"input_ids": window, "labels": window} for window in text.unfold(0, 32, 32)]


trainer = transformers.Trainer(
    model, arguments, train_dataset=windows("text.txt"), eval_dataset=windows("held_out.txt")[:32]
)
trainer.train()
trainer.save_model()
