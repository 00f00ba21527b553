"""What Atoll costs a site with several processes, under FSDP2, DDP and ZeRO-3. Linux only.

Four real processes fine-tune a bf16 model in a run with default settings and TLS. As in
`large_run.py`, a step adds noise to some weights and then waits. Everything is per parameter:

    through rank 0   bytes per round between it and the others, without the training's collectives
    host             the peak of all processes' memory, from before `join` to the end, less the
                     buffers that would be on a GPU
    device           Atoll's peak on one device, per parameter that the device holds
    processor        seconds per 10^9 and round in all processes. A GPU would do the part "between
                     steps": the copies, the addition, and DDP's broadcast

Device memory is counted in a second, smaller run on the pretend GPU (`tests/pretend_gpu.py`).

    python benchmarks/large_island.py [--params 5.4e8] [--ranks 4] [fsdp ddp zero3]
"""

from __future__ import annotations

import argparse
import importlib
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from _common import RESULTS, instructions, machine, write_results
from _syncer import peak_bytes
from large_run import WIDTH, command, model_of, new_run
from torch import nn
from torch.distributed.fsdp import fully_shard

from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.learner.distributed.zero import FLAT_COPIES
from atoll.learner.join import join
from atoll.tensors.fastest import FASTEST

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))
pretend_gpu: Any = importlib.import_module("pretend_gpu")

AIMS = {"through_rank_0": 2.0, "host": 5.0, "device": 1.0, "processor": 8.0}
SHORT = {"params": 2.7e8, "rounds": 1, "step_s": 0.1}
"""For the pretend GPU, which is slow."""


def distributed(model: nn.Module, how: str, device: str) -> nn.Module:
    if how == "ddp":
        return nn.parallel.DistributedDataParallel(model.to(device), init_sync=False)
    if how == "fsdp":
        return fully_shard(model.to(device))  # type: ignore[return-value]
    import deepspeed

    deepspeed.ops.__compatible_ops__.clear()  # or it compiles a helper for shared memory
    config = {"zero_optimization": {"stage": 3, "reduce_bucket_size": 10**6}}
    more = {"train_micro_batch_size_per_gpu": 1, "bf16": {"enabled": True}}
    optimizer = torch.optim.AdamW(model.parameters())
    engine: nn.Module = deepspeed.initialize(None, model, optimizer, config=config | more)[0]
    if device != "cpu":
        for flat in getattr(engine.optimizer, FLAT_COPIES[0]):
            pretend_gpu.place(flat, torch.device(device))
    return engine


def thread_times() -> dict[int, float]:
    """The CPU seconds of each thread."""
    files = Path("/proc/self/task").glob("*/schedstat")
    return {int(each.parent.name): int(each.read_text().split()[0]) / 1e9 for each in files}


def learn(
    rank: int, port: int, invite: str, how: str, asked: argparse.Namespace, parent: Connection
) -> None:
    place = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": asked.ranks, "MASTER_PORT": port}
    os.environ |= {key: str(value) for key, value in place.items()}
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "DS_ACCELERATOR": "cpu"}
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    model, device = model_of(asked.params, seed=0), f"cuda:{rank}" if asked.pretend else "cpu"
    numel = sum(each.numel() for each in model.parameters())
    if asked.pretend:
        pretend_gpu.install()
        torch.cuda.set_device(device)
    model = distributed(model, how, device)
    FASTEST.expect(numel)  # numba's own 100 MB don't grow with the model
    FASTEST.settle()
    dist.barrier()
    Path("/proc/self/clear_refs").write_text("5")  # forget the peak so far
    trainers, before_bytes = thread_times(), peak_bytes(os.getpid())
    with join(model, invite=invite, name="a") as learner:
        together: Any = learner._runtime._processes  # noqa: SLF001  # only it has these metrics
        operations, joined_bytes = together.operations, pretend_gpu.allocated["now"]
        weights = [each.detach().view(-1, WIDTH // 8) for each in operations.model.tensors.values()]
        num_fragments, own_s, step = len(operations.versions), 0.0, 0
        readings: list[list[float]] = []
        while len(readings) < 2:
            due_s, began_s = time.monotonic() + asked.step_s, time.thread_time()
            operations.model.before_writing()  # as an optimizer does
            for each in weights[step % 4 :: 4]:
                each.add_((1e-3 * torch.randn(WIDTH // 8)).to(each.device, each.dtype))
            own_s, step = own_s + time.thread_time() - began_s, step + 1
            time.sleep(max(0.0, due_s - time.monotonic()))
            learner.step(tokens=1000)
            if learner.version >= num_fragments * (1 + asked.rounds * len(readings)):
                in_step_s = sum(s for id_, s in thread_times().items() if id_ in trainers) - own_s
                counts = (
                    time.process_time() - own_s,
                    in_step_s,
                    together.ranks.num_sent_bytes + together.ranks.num_received_bytes,
                )
                readings.append([learner.version / num_fragments, step, *counts])
    rounds, steps, cpu_s, in_step_s, num_bytes = (b - a for a, b in zip(*readings, strict=True))
    near_bytes = operations.model.pool.num_buffers * operations.model.pool.buffer_bytes
    held = sum(each.numel() for each in weights)
    metrics = {
        "through_rank_0": num_bytes / rounds / numel * (rank == 0),
        "host": (peak_bytes(os.getpid()) - before_bytes - near_bytes) / numel,
        "processor": cpu_s / rounds / numel * 1e9,
        "between_steps": in_step_s / rounds / numel * 1e9,
        "steps_per_round": steps / rounds / asked.ranks,
    }
    if asked.pretend:
        assert not pretend_gpu.faults, pretend_gpu.faults
        peak, ranks = pretend_gpu.allocated["peak"], asked.ranks
        metrics = {
            "device": peak / held / ranks,
            "device_after_join": (peak - joined_bytes) / numel,
        }
    parent.send(metrics)
    dist.barrier()
    dist.destroy_process_group()


def measure(how: str, asked: argparse.Namespace) -> list[dict[str, float]]:
    """Each process's metrics. They add up to the site's."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="atoll-"))) / "reef"
        new_run(folder)
        syncer = subprocess.Popen(command("syncer", folder), stdout=subprocess.DEVNULL)
        stack.enter_context(syncer)
        stack.callback(syncer.terminate)
        spawn, port, pipes = multiprocessing.get_context("spawn"), free_port(), []
        for rank in range(asked.ranks):
            ours, theirs = spawn.Pipe()
            arguments = (rank, port, str(RunFolder(folder).invite), how, asked, theirs)
            (child := spawn.Process(target=learn, args=arguments)).start()
            stack.callback(child.kill)
            theirs.close()
            pipes.append(ours)
        return [pipe.recv() for pipe in pipes]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("hows", nargs="*", default=["fsdp", "ddp", "zero3"])
    parser.add_argument("--params", type=float, default=5.4e8)
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--step-s", type=float, default=1.0)
    parser.add_argument("--no-device", action="store_true", help="keep the last device metrics")
    parser.add_argument("--quick", action="store_true", help="don't write the results")
    asked = parser.parse_args()
    numel = round(asked.params / (8 * WIDTH**2)) * (8 * WIDTH**2 + WIDTH)
    for how in asked.hows:
        report = {"machine": machine(), "instructions": instructions(), "parameters": numel}
        report |= {"ranks": asked.ranks, "step_s": asked.step_s}
        found = measure(how, argparse.Namespace(**vars(asked), pretend=False))
        if not asked.no_device:
            short = argparse.Namespace(**vars(asked) | SHORT, pretend=True)
            found = [a | b for a, b in zip(found, measure(how, short), strict=True)]
        site = {key: round(sum(each[key] for each in found), 2) for key in found[0]}
        first = {key: round(found[0][key], 2) for key in ("host", "processor")}
        missed = [key for key, aim in AIMS.items() if site.get(key, 0.0) > aim]
        print(how, json.dumps(site), f"of which rank 0: {first}; aims missed: {missed or 'none'}")
        sys.stdout.flush()
        if not asked.quick:
            case = f"{numel / 1e6:.0f}m-{how}"
            if asked.no_device:
                site = (
                    json.loads((RESULTS / f"large_island-{case}.json").read_text())["site"] | site
                )
            write_results("large_island", case, report | {"site": site, "rank_0": first})


if __name__ == "__main__":
    main()
