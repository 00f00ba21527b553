"""Does it work? Each case switches on one GPU feature, and trains alone and at two sites.

The sites share the GPU, so this says nothing about speed. A case passes if the exported model keeps
90% of the gain of the same script alone. `waits` lists the functions of Atoll in which the training
thread has waited for the GPU, each with the steps in which it did.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from functools import partial

from gpu.cases import ATOLL, PYTHON, Bench, Case, CaseFailed, Workspace
from gpu.job import Job, events

SITES = ("here", "here-2")
LEAST_GAIN = 0.9
LIMIT_S = 300
CORES_PER_CASE = 3
TORCHRUN = (PYTHON, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2")
TWO_PROCESSES = ("DDP", "FSDP2", "CPU offloading")


def run(bench: Bench) -> None:
    trainer = Job("6M", 300, 16, 128, accumulation=2, lr=2e-3, pace_s=0.03, is_checked=True)
    if bench.is_small:
        trainer = replace(trainer, shape="small", steps=160, length=16, lr=5e-3)
        trainer = replace(trainer, compiler="aot_eager")
    plain = replace(trainer, loop="plain", batch_size=32, accumulation=1)

    hardware = bench.hardware
    no_gpu = hardware.obstacle(gpu_gb=4)
    no_inductor = "the small size doesn't use Inductor" if bench.is_small else ""
    features = [  # the slowest first, each with the reason why it can't run here, if any
        ("compile with CUDA graphs", plain, no_inductor),
        ("compile", plain, ""),
        ("compiled optimizer", plain, ""),
        ("killed", replace(trainer, pace_s=0.15), ""),  # the site has to be back before the end
        ("DDP", plain, ""),
        ("FSDP2", plain, ""),
        ("CPU offloading", plain, no_gpu),
        ("QLoRA", replace(trainer, lora_rank=16), hardware.obstacle("peft", "bitsandbytes")),
        ("8-bit Adam", trainer, hardware.obstacle("bitsandbytes")),
        ("bf16", replace(plain, weights="bfloat16"), ""),
        ("fp16", plain, ""),
        ("own stream", plain, no_gpu),
    ]
    cases = [
        Case(feature, partial(_compare, replace(job, feature=feature)), LIMIT_S, obstacle)
        for feature, job, obstacle in features
    ]
    bench.run("works", cases, min(hardware.cores // CORES_PER_CASE, int(hardware.gpu_gb // 6)))


def _compare(job: Job, space: Workspace) -> None:
    folder, result = space.folder, space.result
    command = job.command(*TORCHRUN if job.feature in TWO_PROCESSES else [PYTHON])
    space.run(*command)
    untrained, alone = events(folder, "alone", "loss")
    result["loss"] = losses = {"untrained": untrained, "alone": alone}

    space.run(*ATOLL, "up", "--name=run", "--site=here", "--site=here", "--", *command)
    result["steps"] = {site: len(events(folder, site, "step")) for site in SITES}
    losses |= {site: events(folder, site, "loss")[-1] for site in SITES}
    waits = defaultdict[str, set[int]](set)
    for site in SITES:
        for place, step in events(folder, site, "wait"):
            waits[place].add(step)
    result["waits"] = {place: _summary(steps) for place, steps in waits.items()}

    space.run(*ATOLL, "down", "run")
    space.run(*job.command(PYTHON), "run-model")
    losses["export"] = events(folder, "alone", "loss")[-1]
    result["gain_kept"] = gain = round((untrained - losses["export"]) / (untrained - alone), 3)
    if not (alone < untrained and gain >= LEAST_GAIN):
        raise CaseFailed("the exported model's loss is too high")
    if job.feature == "killed" and result["steps"]["here-2"] <= job.steps // 5:
        raise CaseFailed("the killed site hasn't trained again")


def _summary(steps: set[int]) -> str:
    first, last = min(steps), max(steps)
    return f"after step {first}" if first == last else f"{len(steps)} steps, from {first} to {last}"
