"""Fine-tunes the tiny Llama on a stream. The library has no command of its own."""

import sys
import tempfile

import torch
from composer import Trainer
from composer.models import HuggingFaceModel
from composer.optim import CosineAnnealingWithWarmupScheduler, DecoupledAdamW
from streaming import StreamingDataLoader, StreamingDataset
from transformers import AutoModelForCausalLM


def collate(samples):
    tokens = torch.stack([torch.tensor(sample["tokens"]) for sample in samples])
    return {"input_ids": tokens, "labels": tokens.masked_fill(tokens == 0, -100)}


if __name__ == "__main__":
    rate, _, output = sys.argv[1:]
    cache = tempfile.mkdtemp(dir=".")
    stream = StreamingDataset(remote="mds", local=cache, shuffle=True, batch_size=16)
    model = HuggingFaceModel(AutoModelForCausalLM.from_pretrained("inputs/llama").float())
    Trainer(
        model=model,
        train_dataloader=StreamingDataLoader(stream, 16, collate_fn=collate, num_workers=1),
        max_duration="1ep",
        optimizers=DecoupledAdamW(model.parameters(), float(rate)),
        schedulers=CosineAnnealingWithWarmupScheduler("20ba"),
        seed=17,
        run_name="tiny",
        save_folder=output,
        save_interval="30ba",
        autoresume=True,
        progress_bar=False,
    ).fit()
