"""Evaluates the merged model during a run, keeps the best one, and ends the run early.

python examples/best_model.py --invite tuned --model gpt2 --text held-out.txt --out best

Run it alongside the trainer.py learners. `--invite` is the run's folder or, on another machine,
an operator's invite. Replace `judge` with your own evaluation. The best model is saved in `--out`,
ready for `from_pretrained`. If you restart this script, that model is the one to beat.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    PreTrainedModel,
)

import atoll


@torch.no_grad()
def judge(model: PreTrainedModel, held_out: DataLoader[Any]) -> float:
    """Mean loss in nats per token. Lower is better."""
    model.eval()
    return torch.stack([model(**batch).loss for batch in held_out]).mean().item()


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Keep the best model of a run, and end the run early."
    )
    parser.add_argument("--invite", required=True, help="the run's folder, or an operator's invite")
    parser.add_argument("--model", required=True, help="the model that the sites train")
    parser.add_argument(
        "--text", type=Path, required=True, help="a file of text that no site trains on"
    )
    parser.add_argument("--out", type=Path, required=True, help="a folder for the best model")
    parser.add_argument(
        "--patience", type=int, default=20, help="stop after this many versions without improvement"
    )
    options = parser.parse_args()

    tokenizer = AutoTokenizer.from_pretrained(options.model)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    paragraphs = [part for part in options.text.read_text().split("\n\n") if part.strip()]
    samples = [tokenizer(part, truncation=True, max_length=128) for part in paragraphs]
    collate = DataCollatorForLanguageModeling(tokenizer, mlm=False)
    held_out: DataLoader[Any] = DataLoader(samples, batch_size=8, collate_fn=collate)
    kept = options.out if options.out.exists() else options.model
    model = AutoModelForCausalLM.from_pretrained(kept)
    best, without_gain = judge(model, held_out), 0
    print(f"{kept}: loss {best:.3f}")

    run = atoll.follow(model, invite=options.invite)
    for trained in run:
        loss = judge(model, held_out)
        run.report(loss)  # for the dashboard
        print(f"{trained:,} tokens: loss {loss:.3f}")
        without_gain += 1
        if loss < best:
            best, without_gain, kept = loss, 0, options.out
            model.save_pretrained(options.out)
            tokenizer.save_pretrained(options.out)
        if without_gain == options.patience:
            run.stop()
    print(f"the best model is {kept}")


if __name__ == "__main__":
    main()
