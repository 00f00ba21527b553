"""Generates text with a run's newest model, and records which version produced it.

python examples/rollouts.py --invite taught/run.invite > rollouts.jsonl

It works with grpo.py, or any other run that trains a causal language model.
"""

from __future__ import annotations

import argparse
import json
import sys
import time

from transformers import AutoModelForCausalLM, AutoTokenizer

import atoll


def main() -> None:
    parser = argparse.ArgumentParser(description="Generate text with the model that others train.")
    parser.add_argument("--invite", required=True)
    parser.add_argument(
        "--model", default="distilbert/distilgpt2", help="the model that the run started with"
    )
    parser.add_argument("--prompt", default="The captain walked to the")
    options = parser.parse_args()

    tokenizer = AutoTokenizer.from_pretrained(options.model)
    model = AutoModelForCausalLM.from_pretrained(options.model)
    run = atoll.follow(model, invite=options.invite)
    inputs = tokenizer([options.prompt] * 8, return_tensors="pt")
    while not run.has_ended:
        began_s = time.perf_counter()
        version = run.refresh()
        print(f"version {version} took {time.perf_counter() - began_s:.2f} s", file=sys.stderr)
        written = model.generate(**inputs, max_new_tokens=16, do_sample=True)
        for text in tokenizer.batch_decode(written, skip_special_tokens=True):
            print(json.dumps({"version": version, "text": text}), flush=True)
    run.close()


if __name__ == "__main__":
    main()
