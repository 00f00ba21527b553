"""`trl sft` with LoRA and accumulation at four sites through `atoll up`, beside one machine.

    python studies/same_config/real.py [--write]

Everything is real, and has default settings. The exit code is 1 unless the exported adapter keeps
90% of one machine's gain on held-out text. It needs the extra `hf`, Debian's `wordnet-base`, and
ten minutes of one core.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from common import parser_of, write_results
from own_data.tasks import definitions

MODEL = "distilbert/distilgpt2"
NUM_SITES, NUM_HELD_OUT, LEAST_SHARE = 4, 200, 0.9
TRL = (
    f"trl sft --model_name_or_path {MODEL} --dataset_name data --use_peft --learning_rate 2e-3 "
    "--max_steps 60 --per_device_train_batch_size 2 --gradient_accumulation_steps 8 --use_cpu "
    "--bf16 false --save_strategy no --output_dir out"
)


def call(command: str, folder: Path) -> None:
    print(f"$ {command}", flush=True)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = os.environ | {"PATH": path, "HF_DATASETS_CACHE": str(folder.parent / "cache")}
    environment.setdefault("OMP_NUM_THREADS", "1")  # beside other work, threads only wait
    subprocess.run(command.split(), cwd=folder, env=environment, check=True)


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


def main() -> int:
    arguments = parser_of(__doc__).parse_args()
    texts = [f"Dictionary entry: {text}." for text in definitions()]
    random.Random(0).shuffle(texts)
    held_out, rows = texts[:NUM_HELD_OUT], [{"text": text} for text in texts[NUM_HELD_OUT:]]
    with tempfile.TemporaryDirectory(prefix="atoll-same-") as folder:
        work = Path(folder, "work")
        (work / "data").mkdir(parents=True)
        (work / "data" / "train.jsonl").write_text("\n".join(map(json.dumps, rows)))
        try:
            call(f"atoll up --name same {'--site here ' * NUM_SITES}-- {TRL}", work)
        finally:
            call("atoll down same", work)
        together = loss_of(work / "same-model", held_out)
        call(TRL, work)
        before, alone = loss_of(MODEL, held_out), loss_of(work / "out", held_out)
    share = round((before - together) / (before - alone), 3)
    print(f"before {before}, one machine {alone}, four sites {together}: {share:.0%} of the gain")
    if arguments.write:
        losses = {"before": before, "one machine": alone, "four sites": together}
        write_results("same_config_real", {"losses": losses, "share": share})
    return int(share < LEAST_SHARE)


if __name__ == "__main__":
    sys.exit(main())
