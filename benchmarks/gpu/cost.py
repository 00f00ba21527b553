"""What does it cost? Hugging Face's `Trainer` at real sizes, alone and under `atoll up`.

One site has the GPU to itself, and the syncer shares the machine's cores with it. The runs are
short, so they measure a run's start, when the rounds are shortest and Atoll has the most to do.

    step_ms              the mean and the worst step, after the warm-up
    time_lost            how much longer the mean step takes with Atoll: 0.01 is 1%
    before_s, after_s    from the command's start to the first step, and from the last to its exit
    steps_per_round      the mean over the run, and the length that the rounds had at its end
    host_gb, cpu_s       for the training process, and for the syncer with all other processes
    plan                 what `atoll plan` predicts for this machine, from the step time alone
"""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import pairwise
from statistics import fmean

import psutil
import tomli_w

from atoll.launcher.config.lookup import watcher_at
from gpu.cases import ATOLL, PYTHON, Bench, Case, Hardware, Result, Workspace, gigabytes
from gpu.job import Job, events

WARM_UP_STEPS = 4
ALONE_SHARE = 4
"""Steps without Atoll are all alike, so a quarter of them is enough."""


def run(bench: Bench) -> None:
    fine_tune = Job("8B", 60, 2, 1024, accumulation=2, lr=1e-5, weights="bfloat16")
    jobs = [  # with the GPU memory that each needs, and its time limit
        ("124M", Job("124M", 200, 16, 1024, accumulation=2, lr=6e-4), 24, 180),
        ("1B", Job("1B", 80, 4, 1024, accumulation=4, lr=3e-4), 44, 240),
        ("LoRA on 8B", replace(fine_tune, lora_rank=16), 44, 180),
        ("all of 8B", replace(fine_tune, steps=32, accumulation=12), 84, 420),
    ]
    if bench.is_small:
        small = Job("small", 60, 2, 16, accumulation=2, pace_s=0.05)
        jobs = [("small", small, 0, 300), ("LoRA on small", replace(small, lora_rank=4), 0, 300)]
    cases = []
    for name, job, gpu_gb, limit_s in jobs:
        obstacle = bench.hardware.obstacle(*["peft"] * bool(job.lora_rank), gpu_gb=gpu_gb)
        cases.append(Case(name, partial(compare, job, bench.hardware), limit_s, obstacle))
    bench.run("cost", cases)


def compare(job: Job, hardware: Hardware, space: Workspace) -> None:
    is_fine_tune = bool(job.lora_rank) or job.weights == "bfloat16"
    start = f"--start={'pretrained' if is_fine_tune else 'new'}"  # the weights are always random
    up = (*ATOLL, "up", "--name=run", "--site=here", start, "--")
    result = space.result
    result["atoll"] = _measure(space, "here", [*up, *job.command(PYTHON)])
    status = watcher_at(space.folder / ".atoll/runs/run").poll().status
    num_rounds = status["tally"]["merges"] / len(status["fragments"])
    result["atoll"] |= {
        "rounds": round(num_rounds, 1),
        "steps_per_round": [round(job.steps / num_rounds, 1), status["sync_interval"]],
        "why": status["sync_interval_why"],
    }
    space.run(*ATOLL, "down", "run", "--discard")

    shorter = replace(job, steps=WARM_UP_STEPS + job.steps // ALONE_SHARE)
    result["alone"] = _measure(space, "alone", shorter.command(PYTHON))
    step_ms = result["alone"]["step_ms"][0]
    result["time_lost"] = round(result["atoll"]["step_ms"][0] / step_ms - 1, 4)
    result["plan"] = _plan(job, hardware, space, step_ms / 1000, is_fine_tune)


def _measure(space: Workspace, site: str, command: list[str]) -> Result:
    """Run a training, and sample what its processes use."""
    cpu_s, peak_bytes = dict[tuple[str, int], float](), Counter[str]()
    free_bytes = shutil.disk_usage(space.folder).free

    def sample() -> None:
        now = Counter(disk=free_bytes - shutil.disk_usage(space.folder).free)
        trainers = events(space.folder, site, "pid")
        for process in space.processes() if trainers else ():
            role = "training" if process.pid in trainers else "others"
            with suppress(psutil.Error):
                cpu_s[role, process.pid] = sum(process.cpu_times()[:2])
                memory = process.memory_info()
                now[role] += memory.rss - memory.shared  # without mapped files
        peak_bytes.update(now - peak_bytes)

    began_s = time.time()
    space.run(*command, on_poll=sample)
    ended_s, times_s = time.time(), events(space.folder, site, "step")
    steps_ms = [1000 * (end - start) for start, end in pairwise(times_s[WARM_UP_STEPS - 1 :])]
    roles = ("training", "others")
    return {
        "steps": len(times_s),
        "step_ms": [round(fmean(steps_ms), 1), round(max(steps_ms), 1)],
        "before_s": round(times_s[0] - began_s, 1),
        "after_s": round(ended_s - times_s[-1], 1),
        "gpu_gb": gigabytes(events(space.folder, site, "gpu_bytes")[-1]),
        "host_gb": {role: gigabytes(peak_bytes[role]) for role in roles},
        "disk_gb": gigabytes(peak_bytes["disk"]),
        "cpu_s": {
            role: round(sum(used for (of, _), used in cpu_s.items() if of == role))
            for role in roles
        },
    }


def _plan(
    job: Job, hardware: Hardware, space: Workspace, step_s: float, is_fine_tune: bool
) -> Result:
    site = {"name": "here", "step_s": step_s, "gpus": 1, "up_mbit_s": 0, "latency_ms": 0}
    setup = {
        "params": events(space.folder, "alone", "num_trained")[-1],
        "pretrained": is_fine_tune,
        "dtype": "bf16" if job.weights == "bfloat16" and not job.lora_rank else "fp32",
        "steps": job.steps,
        "syncer": {"cores": hardware.cores, "memory_gb": hardware.memory_gb},
        "site": [site],
    }
    path = space.folder / "plan.toml"
    path.write_text(tomli_w.dumps(setup))
    done = subprocess.run([*ATOLL, "plan", path, "--json"], capture_output=True, check=False)
    plan = json.loads(done.stdout)
    extra = plan["learner_bytes"]
    return {
        "training_s": round(3600 * plan["hours"], 1),
        "rounds": plan["rounds"],
        "steps_per_round": [round(job.steps / plan["rounds"], 1), plan["sync_interval"]],
        "extra_gpu_gb": gigabytes(extra["device"]),
        "extra_host_gb": {
            "training": gigabytes(extra["host"]),
            "others": gigabytes(plan["memory_bytes"]),
        },
        "disk_gb": gigabytes(plan["disk_bytes"] + extra["disk"]),
        "cores": {"training": round(plan["learner_cores"], 1), "others": plan["cores"]},
    }
