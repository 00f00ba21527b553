"""A script with transformers' Trainer and early stopping. It knows nothing of Atoll."""

import time
from dataclasses import dataclass

import torch
import transformers


@dataclass
class Options:
    patience: int = 0


class Doubler(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))

    def forward(self, rows, labels):
        time.sleep(0.02)
        return {"loss": (self.layers(rows) - labels).square().mean()}


parser = transformers.HfArgumentParser((Options, transformers.TrainingArguments))
parser.set_defaults(learning_rate=0.02, eval_strategy="steps", eval_steps=40, save_steps=40)
parser.set_defaults(load_best_model_at_end=True, save_total_limit=2, use_cpu=True)
options, arguments = parser.parse_args_into_dataclasses()
torch.manual_seed(0)
data = [{"rows": row, "labels": 2 * row} for row in torch.randn(1016, 8)]
trainer = transformers.Trainer(Doubler(), arguments, None, data[16:], data[:16])
if options.patience:
    trainer.add_callback(transformers.EarlyStoppingCallback(options.patience, 0.01))
trainer.train()
trainer.save_model()
