"""A script with transformers' Trainer that knows nothing of Atoll."""

import json
from dataclasses import dataclass
from pathlib import Path

import transformers
from peft import LoraConfig, get_peft_model


@dataclass
class Options:
    model: str
    data: str
    lora: bool = False


parser = transformers.HfArgumentParser((Options, transformers.TrainingArguments))
options, arguments = parser.parse_args_into_dataclasses()
tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
tokenizer.pad_token = tokenizer.eos_token
model = transformers.AutoModelForCausalLM.from_pretrained(options.model, dtype="float32")
if options.lora:
    model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM"))
lines = Path(options.data, "train.jsonl").read_text().splitlines()
rows = [tokenizer(json.loads(line)["text"]) for line in lines]
collator = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
trainer = transformers.Trainer(model, arguments, collator, rows, processing_class=tokenizer)
trainer.train()
trainer.save_model()
