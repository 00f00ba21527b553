"""An accelerate loop as a learner. Atoll needs only the three marked lines.

atoll init story --sites 2 --tokens 3000000
atoll syncer story
python examples/accelerated.py --invite story/run.invite --name site-a --text input.txt

Run the last command at a second site too, as site-b. With several GPUs, use `accelerate launch`.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel, get_scheduler

import atoll  # atoll: one

CONTEXT, EPOCHS = 64, 1000


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Train a small GPT-2 on bytes, together with others."
    )
    parser.add_argument("--invite", required=True, help="the run's invite")
    parser.add_argument("--name", required=True, help="a name that stays the same after a restart")
    parser.add_argument("--text", type=Path, required=True, help="any file of text")
    options = parser.parse_args()

    text = torch.frombuffer(bytearray(options.text.read_bytes()), dtype=torch.uint8).long()
    windows = text[: len(text) // CONTEXT * CONTEXT].view(-1, CONTEXT)
    config = GPT2Config(vocab_size=256, n_positions=CONTEXT, n_embd=64, n_layer=2, n_head=2)
    model = GPT2LMHeadModel(config)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    loader = DataLoader(windows, batch_size=8, shuffle=True)
    num_steps = EPOCHS * len(loader)
    scheduler = get_scheduler("cosine", optimizer, num_steps // 50, num_steps)

    accelerator = Accelerator(gradient_accumulation_steps=2)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    with atoll.attach(model, optimizer, invite=options.invite, name=options.name):  # atoll: two
        atoll.lr_by_progress(scheduler, num_steps)  # atoll: three
        for _ in range(EPOCHS):
            for batch in loader:
                with accelerator.accumulate(model):
                    loss = model(input_ids=batch, labels=batch).loss
                    accelerator.backward(loss)
                    optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()
    accelerator.print(f"loss {loss.item():.3f}, learning rate {scheduler.get_last_lr()[0]:.6f}")
    accelerator.unwrap_model(model).save_pretrained("story-here")


if __name__ == "__main__":
    main()
