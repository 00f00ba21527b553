"""Reinforcement learning at several sites: TRL's GRPOTrainer needs only the two marked lines.

atoll init taught --sites 2 --steps 300
atoll syncer taught
python examples/grpo.py --invite taught/run.invite --name site-a
atoll watch taught --open

Run the third command at a second site too, as site-b. The toy task takes minutes to learn on a
CPU: continue a sentence with words that begin with "s". The dashboard shows each site's reward.
"""

from __future__ import annotations

import argparse
from typing import Any

from datasets import Dataset
from transformers import AutoTokenizer
from trl import GRPOConfig, GRPOTrainer

from atoll.integrations.transformers import AtollCallback  # atoll: one

WHO = ["The captain", "My sister", "A small dog", "The teacher", "Our neighbour", "An old man"]
DOES = ["walked to the", "wrote about the", "looked at the", "dreamed of the", "talked about the"]


def share_of_s(completions: list[str], **_: Any) -> list[float]:
    """The reward: the fraction of words that begin with an s."""
    words = [each.lower().split() for each in completions]
    return [sum(word.startswith("s") for word in each) / max(1, len(each)) for each in words]


def main() -> None:
    parser = argparse.ArgumentParser(description="Teach a language model together with others.")
    parser.add_argument("--invite", help="the run's invite; without it, this site trains alone")
    parser.add_argument("--name", help="a name that stays the same after a restart")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--rate", type=float, default=1e-4, help="the initial learning rate")
    parser.add_argument("--steps", type=int, default=400, help="unless the run has its own length")
    options = parser.parse_args()

    tokenizer = AutoTokenizer.from_pretrained(options.model, padding_side="left")
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    prompts = Dataset.from_dict({"prompt": [f"{who} {does}" for who in WHO for does in DOES]})
    callbacks = []
    if options.invite:
        callbacks.append(AtollCallback(options.invite, options.name))  # atoll: two
    trainer = GRPOTrainer(
        options.model,
        share_of_s,
        GRPOConfig(
            "taught-here",
            max_steps=options.steps,
            learning_rate=options.rate,
            per_device_train_batch_size=16,
            num_generations=8,
            max_completion_length=16,
            logging_steps=5,
            disable_tqdm=True,
            save_strategy="no",
            report_to="none",
            bf16=False,
        ),
        train_dataset=prompts,
        processing_class=tokenizer,
        callbacks=callbacks,
    )
    trainer.train()
    trainer.save_model()  # the model is now the merged one


if __name__ == "__main__":
    main()
