"""Fine-tunes SmolLM2-135M with `trl sft` at two sites, with the commands of docs/trainers.md.

    python studies/two_topics.py [--write]

One site learns to say what Python's functions do, the other to name Unicode's characters. The
second is killed once. The adapter that trl itself saves is then compared with the one that each
site gets from the same config on its own. The exit code is 1 unless it beats both, on held-out
text from both sites. It needs `pip install '.[hf]'`, and ten minutes of one core.
"""

from __future__ import annotations

import ast
import filecmp
import json
import os
import random
import re
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
import unicodedata
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

from atoll.runs.run_folder import free_port, invite_at
from atoll.runs.watcher import fetch_status
from common import parser_of, write_results

MODEL = "HuggingFaceTB/SmolLM2-135M"
NUM_ROWS, NUM_HELD_OUT = 160, 32
KILL_AT = 0.2
CONFIG = f"""\
model_name_or_path: {MODEL}
dataset_name: data
output_dir: out
num_train_epochs: 1
per_device_train_batch_size: 4
learning_rate: 1.0e-3
warmup_steps: 4
eval_strategy: steps
eval_steps: 100
use_peft: true
gradient_checkpointing: false
use_cpu: true
bf16: false
"""
TRL = "trl sft --config sft.yaml"
Row = dict[str, str]


def functions() -> Iterator[Row]:
    for path in sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py")):
        for node in ast.parse(path.read_bytes()).body:
            if isinstance(node, ast.FunctionDef) and (text := ast.get_docstring(node)):
                words = text.splitlines()[0].split()
                if 4 <= len(words) <= 9 and words[-1].endswith("."):
                    yield {"prompt": f"{path.stem}.{node.name}\n", "completion": " ".join(words)}


def characters() -> Iterator[Row]:
    for letter in map(chr, [*range(0xC0, 0x180), *range(0x391, 0x460)]):
        if name := unicodedata.name(letter, ""):
            yield {"prompt": f"What is {letter}?\n", "completion": name.lower()}


def prepare(folder: Path, rows: list[Row]) -> list[Row]:
    """Write a site's config and data. Returns its held-out rows."""
    rows = random.Random(0).sample(rows, NUM_ROWS + NUM_HELD_OUT)
    (folder / "data").mkdir(parents=True)
    (folder / "sft.yaml").write_text(CONFIG)
    for split, some in (("train", rows[:NUM_ROWS]), ("test", rows[NUM_ROWS:])):
        (folder / "data" / f"{split}.json").write_text("\n".join(map(json.dumps, some)))
    return rows[NUM_ROWS:]


def start(command: str, folder: Path) -> subprocess.Popen[bytes]:
    print(f"{folder.name}$ {command}", flush=True)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = os.environ | {"PATH": path, "HF_DATASETS_CACHE": str(folder / "cache")}
    return subprocess.Popen(command.split(), cwd=folder, env=environment)


def finish(process: subprocess.Popen[bytes]) -> None:
    if process.wait():
        raise SystemExit(f"{process.args!r} has failed")


def train_together(home: Path, sites: list[str]) -> None:
    finish(start(f"atoll init tuned --address 127.0.0.1:{free_port()}", home))
    with ExitStack() as stack:
        commands = {"": "atoll syncer tuned"}
        for name in sites:
            commands[name] = f"atoll run --invite ../tuned/run.invite --name {name} -- {TRL}"
        running = [stack.enter_context(start(line, home / at)) for at, line in commands.items()]
        for each in running:
            stack.callback(each.terminate)
        while all(each.poll() is None for each in running):
            time.sleep(1)
            status = fetch_status(invite_at(home / "tuned"))
            victim = status.get("learners", {}).get(sites[1], {})
            if victim.get("merged") and status["merged_steps"] >= KILL_AT * NUM_ROWS / 2:
                print(f"killing {sites[1]}", flush=True)
                os.kill(int(re.split(r"\D", victim["process"])[0]), signal.SIGKILL)
                break
        else:
            raise SystemExit("the run has ended before a site could be killed")
        for each in reversed(running):
            finish(each)


@torch.no_grad()
def loss_of(adapter: Path | None, held_out: dict[str, list[Row]]) -> dict[str, float]:
    """The loss on each site's held-out completions, and the mean of these."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL, padding_side="right")
    tokenizer.pad_token = tokenizer.eos_token
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    model = PeftModel.from_pretrained(model, adapter) if adapter else model
    losses = {}
    for name, rows in held_out.items():
        texts = [row["prompt"] + row["completion"] + tokenizer.eos_token for row in rows]
        batch = tokenizer(texts, padding=True, return_tensors="pt")
        labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
        for each, row in zip(labels, rows, strict=True):
            each[: len(tokenizer(row["prompt"])["input_ids"])] = -100
        losses[name] = round(float(model(**batch, labels=labels).loss), 3)
    return losses | {"both": round(fmean(losses.values()), 3)}


def main() -> int:
    arguments = parser_of(__doc__).parse_args()
    topics = {"python": [*functions()], "unicode": [*characters()]}
    with tempfile.TemporaryDirectory(prefix="atoll-topics-") as folder:
        home = Path(folder)
        held_out = {name: prepare(home / name, rows) for name, rows in topics.items()}
        train_together(home, [*topics])
        first, second = (home / name / "out" for name in topics)
        weights = "adapter_model.safetensors"
        is_same = filecmp.cmp(first / weights, second / weights, shallow=False)
        losses = {"before": loss_of(None, held_out), "together": loss_of(second, held_out)}
        for name in topics:
            finish(start(TRL, home / name))
            losses[f"{name} alone"] = loss_of(home / name / "out", held_out)
    for what, each in losses.items():
        print(f"{what:14}", *(f"{name} {loss:.3f}" for name, loss in each.items()))
    print(f"both sites saved the same adapter: {is_same}")
    if arguments.write:
        write_results("two_topics", {"losses": losses, "same_adapter": is_same})
    return int(not is_same or min(losses, key=lambda what: losses[what]["both"]) != "together")


if __name__ == "__main__":
    sys.exit(main())
