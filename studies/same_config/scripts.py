"""Other people's training scripts, unedited, at two sites through `atoll up`, beside one machine.

    python studies/same_config/scripts.py FOLDER [--only PATTERN] [--write]

FOLDER has these files from the libraries' repositories: diffusers' `train_text_to_image_lora.py`
and `train_unconditional.py`, timm's `train.py`, and transformers' `run_clm_no_trainer.py`. Use a
Python that has Atoll, those libraries, torchvision, peft, datasets and mlxtend, and Debian's
`wordnet-base`. Everything is real, and has default settings. It takes 40 minutes on two cores.

The exit code is 1 unless the export, and what each site has saved, keep 90% of one machine's gain
in held-out loss, and the sites have trained on 97 to 110% of its samples.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import chdir
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any
from zlib import crc32

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import psutil

from harness import parser_of, write_results
from same_config import script_tasks as tasks

COUNTED = Path(__file__).with_name("counted.py")
LEAST_GAIN, MIN_SLICE_SAMPLES, MOST_ROWS = 0.9, 0.97, 1.1


@dataclass(frozen=True)
class Script:
    """`words` are followed by the output folder. `loss_of` gets None for the untrained model."""

    words: str
    model_class: str
    loss_of: Callable[[Path | None], float]


LORA = Script(
    "train_text_to_image_lora.py --pretrained_model_name_or_path pipeline --train_data_dir "
    "captioned --resolution 16 --train_batch_size 4 --max_train_steps 160 --learning_rate 3e-3 "
    "--lr_scheduler cosine --lr_warmup_steps 10 --output_dir",
    "UNet2DConditionModel",
    tasks.lora_loss,
)
LARGE_BATCH = replace(LORA, words=LORA.words.replace("batch_size 4", "batch_size 20"))
UNCONDITIONAL = Script(
    "train_unconditional.py --train_data_dir captioned --model_config_name_or_path unet "
    "--resolution 16 --train_batch_size 8 --num_epochs 6 --learning_rate 1e-3 --lr_warmup_steps 20 "
    "--use_ema --eval_batch_size 2 --ddpm_num_inference_steps 5 --output_dir",
    "UNet2DModel",
    tasks.unconditional_loss,
)
TIMM = Script(
    f"train.py --data-dir classes --model {tasks.RESNET} --pretrained --num-classes 10 --img-size "
    "32 -b 32 --epochs 4 --warmup-epochs 1 --sched-on-updates --opt adamw --lr 2e-3 --no-aug "
    "--crop-pct 1 --device cpu -j 1 --experiment run --output",
    "ResNet",
    tasks.resnet_loss,
)
CLM = Script(
    f"run_clm_no_trainer.py --model_name_or_path {tasks.GPT} --train_file train.txt "
    "--validation_file few.txt --block_size 16 --per_device_train_batch_size 8 "
    "--num_train_epochs 1 --learning_rate 1e-4 --output_dir",
    "GPT2LMHeadModel",
    tasks.gpt_loss,
)


@dataclass(frozen=True)
class Case:
    """`row_s` makes each sample take so long at each site; the first is also one machine's."""

    script: Script
    row_s: tuple[float, ...] = (0, 0)
    kills_after_steps: int = 0


CASES = {
    "diffusers' LoRA": Case(LORA),
    "diffusers' LoRA, one site killed": Case(LORA, (0.05, 0.05), kills_after_steps=60),
    "timm, one site killed": Case(TIMM, kills_after_steps=100),
    "transformers": Case(CLM),
    "diffusers' new model at four sites": Case(UNCONDITIONAL, (0, 0, 0, 0)),
    "paced": Case(LARGE_BATCH, (0.05, 0.05)),
    "paced, one site half as fast": Case(LARGE_BATCH, (0.05, 0.1)),
}


def steps_in(file: Path) -> list[list[float]]:
    """What `counted.py` has written."""
    lines = file.read_text().splitlines() if file.exists() else []
    return [[float(word) for word in line.split()] for line in lines]


def command_for(script: Script, scripts: Path, out: str) -> str:
    counted = f"{sys.executable} {COUNTED} {out}.rows {script.model_class}"
    return f"{counted} {scripts}/{script.words} {out}"


def alone(case: Case, scripts: Path) -> Path:
    """Train on one machine, unless that has been done. Returns the output folder."""
    out = Path(f"alone-{crc32(case.script.words.encode())}-{case.row_s[0]}")
    if not out.exists():
        environment = os.environ | {"ROW_S": str(case.row_s[0])}
        words = shlex.split(command_for(case.script, scripts, out.name))
        subprocess.run(words, env=environment, check=True)
    return out


def together(case: Case, scripts: Path, name: str) -> list[Path]:
    """Train through `atoll up`. Returns the sites' output folders."""
    command = command_for(case.script, scripts, f"{name}-{{site}}")
    text = f'[launch]\ncommand = "{command}"\n'
    for number, row_s in enumerate(case.row_s):
        text += f'[[site]]\nname = "s{number}"\non = "here"\nenv = {{ ROW_S = "{row_s}" }}\n'
    Path(f"{name}.toml").write_text(text)
    atoll = [sys.executable, "-m", "atoll"]
    try:
        with subprocess.Popen([*atoll, "up", f"{name}.toml"]) as up:
            if case.kills_after_steps:
                kill_after(up, Path(f"{name}-s1.rows"), case.kills_after_steps)
        assert up.returncode == 0, "atoll up has failed"
    finally:
        subprocess.run([*atoll, "down", name], check=True)
    return [Path(f"{name}-s{number}") for number in range(len(case.row_s))]


def kill_after(up: subprocess.Popen[bytes], rows: Path, num_steps: int) -> None:
    """Kill the command that writes this file. `atoll up` starts it again."""
    while len(steps_in(rows)) < num_steps and up.poll() is None:
        time.sleep(0.1)
    for process in psutil.Process(up.pid).children(recursive=True):
        if process.cmdline()[1:3] == [str(COUNTED), rows.name]:
            process.send_signal(signal.SIGKILL)


def result_of(case: Case, scripts: Path, name: str) -> dict[str, Any]:
    """Shares of one machine's gain, samples and speed, and the CPU time of a step."""
    one, sites = alone(case, scripts), together(case, scripts, name)
    loss_of = case.script.loss_of
    before, goal = loss_of(None), loss_of(one)
    savers = sites[:1] if case.kills_after_steps else sites
    losses = [loss_of(folder) for folder in (Path(f"{name}-model"), *savers)]
    export, *saved = [round((before - loss) / (before - goal), 3) for loss in losses]
    whole, *sliced = [steps_in(Path(f"{folder}.rows")) for folder in (one, *sites)]
    # A site's first batch only shows Atoll what is trained.
    num_rows = sum(step[0] for steps in sliced for step in steps[1:])
    took_s = max(steps[-1][1] for steps in sliced) - min(steps[0][1] for steps in sliced)
    return {
        "losses": [round(loss, 4) for loss in (before, goal, *losses)],
        "export": export,
        "saved": saved,
        "rows": round(num_rows / sum(step[0] for step in whole), 3),
        "speed": round((whole[-1][1] - whole[0][1]) / took_s, 2),
        "whole_step_cpu_s": step_cpu_s(whole),
        "sliced_step_cpu_s": step_cpu_s(sliced[0]),
    }


def step_cpu_s(steps: list[list[float]]) -> float:
    return round(median(now[2] - last[2] for last, now in pairwise(steps)), 3)


def meets_aims(case: Case, result: dict[str, Any]) -> bool:
    has_rows = bool(case.kills_after_steps) or MIN_SLICE_SAMPLES <= result["rows"] <= MOST_ROWS
    gain: float = min(result["export"], *result["saved"])
    return has_rows and gain >= LEAST_GAIN


def main() -> int:
    parser = parser_of(__doc__)
    parser.add_argument("scripts", type=Path, help="the folder with the scripts")
    parser.add_argument("--only", default="", help="a pattern for the cases, such as timm")
    arguments = parser.parse_args()
    scripts, results = arguments.scripts.resolve(), {}
    os.environ["OMP_NUM_THREADS"] = "1"
    with tempfile.TemporaryDirectory(prefix="atoll-scripts-") as folder, chdir(folder):
        tasks.write_inputs()
        for number, (label, case) in enumerate(CASES.items()):
            if re.search(arguments.only, label):
                results[label] = result_of(case, scripts, f"case{number}")
                print(f"\n{label}: {json.dumps(results[label])}", flush=True)
    if arguments.write:
        write_results("same_config_scripts", results)
    return int(not all(meets_aims(CASES[label], result) for label, result in results.items()))


if __name__ == "__main__":
    sys.exit(main())
