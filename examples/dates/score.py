"""Counts how many dates the model rewrites correctly, before and after the README's first run.

python examples/dates/score.py dates-model
"""

import json
import sys
from pathlib import Path

from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

BASE = "distilbert/distilgpt2"


def main() -> None:
    lines = (Path(__file__).parent / "data/test.jsonl").read_text().splitlines()
    samples = [json.loads(line) for line in lines]
    tokenizer = AutoTokenizer.from_pretrained(BASE, padding_side="left")
    tokenizer.pad_token = tokenizer.eos_token
    prompts = tokenizer([sample["prompt"] for sample in samples], padding=True, return_tensors="pt")

    def score(name: str, model: PeftModel) -> None:
        tokens = model.generate(**prompts, max_new_tokens=8, pad_token_id=tokenizer.eos_token_id)
        texts = tokenizer.batch_decode(tokens, skip_special_tokens=True)
        answers = [sample["prompt"] + sample["completion"] for sample in samples]
        num_right = sum(map(str.startswith, texts, answers))
        print(f"{name}: {num_right} of {len(samples)} are right. For example: {texts[0]!r}")

    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(BASE), sys.argv[1])
    with model.disable_adapter():
        score("before", model)
    score("after", model)


if __name__ == "__main__":
    main()
