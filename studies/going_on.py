"""What it costs to take a run down half-way, and to go on with `atoll up --continue`.

    python studies/going_on.py [--write]

`trl sft` trains at two sites, once without a break and once with one: LoRA on a pretrained model,
and a small new model. The exit code is 1 unless both have a lower held-out loss at the end than at
the break. It needs the extra `hf`, Debian's `wordnet-base`, and a quarter of an hour.
"""

from __future__ import annotations

import json
import random
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import tomli_w
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, GPT2Config, GPT2LMHeadModel

from atoll.common.syncer_client import fetch_status
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.run_folder import RUNS
from atoll.launcher.earlier_model import read_note
from harness import call, parser_of, write_results
from own_data.tasks import definitions

MODEL, NUM_HELD_OUT = "distilbert/distilgpt2", 200
BREAK_AT = 0.4
TRL = (
    "trl sft --dataset_name data --per_device_train_batch_size 4 --use_cpu --bf16 false "
    "--save_strategy no --output_dir out --model_name_or_path"
)
# Each case's arguments for trl, and its [run] table. A model that is loaded by name would otherwise
# count as pretrained.
CASES = {
    "lora": (f"{MODEL} --use_peft --learning_rate 2e-4 --max_steps 160", {}),
    "new": ("untrained --learning_rate 2e-3 --max_steps 800", {"start": "new"}),
}


@torch.no_grad()
def loss_of(saved: str | Path, texts: list[str]) -> float:
    """The loss per token on these texts. `saved` may be an adapter, which names its base model."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    tokenizer.pad_token = tokenizer.eos_token
    model = AutoModelForCausalLM.from_pretrained(saved, dtype=torch.float32).eval()
    ended = [text + tokenizer.eos_token for text in texts]
    batch = tokenizer(ended, padding=True, return_tensors="pt")
    labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
    return round(float(model(**batch, labels=labels).loss), 4)


def save_untrained_model(folder: Path) -> None:
    torch.manual_seed(0)
    GPT2LMHeadModel(GPT2Config(n_embd=32, n_layer=2, n_head=2)).save_pretrained(folder)
    AutoTokenizer.from_pretrained(MODEL).save_pretrained(folder)


def train(work: Path, case: str, has_break: bool) -> tuple[Path, float]:
    """Returns the final model, and how far the run had come at its break."""
    name, (arguments, run) = f"{case}-{'broken' if has_break else 'whole'}", CASES[case]
    text = tomli_w.dumps({"run": {"run": name, **run}, "launch": {"command": f"{TRL} {arguments}"}})
    text += "".join(f'[[site]]\nname = "{site}"\non = "here"\n' for site in "ab")
    (work / f"{name}.toml").write_text(text)
    share_done = 0.0
    try:
        if has_break:
            call(f"atoll up {name}.toml --detach", work)
            while fetch_status(invite_at(work / RUNS / name))["share_done"] < BREAK_AT:
                time.sleep(0.2)
            call(f"atoll down {name} --out {name}-break", work)
            share_done = read_note(work / f"{name}-break").share_done
        call(f"atoll up {name}.toml" + (" --continue" if has_break else ""), work)
    finally:
        call(f"atoll down {name}", work)
    return work / f"{name}-model", round(share_done, 2)


def main() -> int:
    arguments = parser_of(__doc__).parse_args()
    texts = [f"Dictionary entry: {text}." for text in definitions()]
    random.Random(0).shuffle(texts)
    held_out, samples = texts[:NUM_HELD_OUT], [{"text": text} for text in texts[NUM_HELD_OUT:]]
    results: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="atoll-going-on-") as folder:
        work = Path(folder, "work")
        (work / "data").mkdir(parents=True)
        (work / "data" / "train.jsonl").write_text("\n".join(map(json.dumps, samples)))
        save_untrained_model(work / "untrained")
        for case, first in (("lora", MODEL), ("new", work / "untrained")):
            whole, _ = train(work, case, has_break=False)
            broken, break_at = train(work, case, has_break=True)
            models = {"before": first, "whole": whole, "broken": broken}
            models["at the break"] = work / f"{case}-broken-break"
            losses = {what: loss_of(model, held_out) for what, model in models.items()}
            share = (losses["before"] - losses["broken"]) / (losses["before"] - losses["whole"])
            results[case] = {"losses": losses, "break_at": break_at, "share": round(share, 3)}
    print(json.dumps(results, indent=1))
    if arguments.write:
        write_results("going_on", results)
    all_losses = [result["losses"] for result in results.values()]
    return int(any(losses["broken"] >= losses["at the break"] for losses in all_losses))


if __name__ == "__main__":
    sys.exit(main())
