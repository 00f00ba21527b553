"""A scripted site for `fits.py`: $LAYERS matrices of 2048 x 2048 in bf16, and steps of $STEP_S.

With $FREE_BYTES, it sees that much free memory. With $SYNCER, a process ID, it prints its own and
the syncer's peak memory after four rounds, beside the estimate that it has checked.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import psutil
import torch
from torch import nn

import atoll
from atoll.common import machine
from atoll.learner.distributed import storage

# ruff: noqa: SLF001

WIDTH, NUM_ROUNDS = 2048, 4


def with_mergers(process: psutil.Process) -> Iterator[psutil.Process]:
    """Without the short-lived child that compiles the kernels once on each machine."""
    yield process
    for child in process.children():
        with suppress(psutil.Error):
            if any("atoll.syncer.merger" in word for word in child.cmdline()):
                yield child


def held_bytes(pid: int) -> int:
    """A process's own memory, without mapped files."""
    infos = [process.memory_info() for process in with_mergers(psutil.Process(pid))]
    return sum(info.rss - info.shared for info in infos)


def main() -> None:
    num_layers, step_s = int(os.environ["LAYERS"]), float(os.environ["STEP_S"])
    syncer = int(os.environ.get("SYNCER", 0))
    if "FREE_BYTES" in os.environ:
        machine.free_memory_bytes = lambda: int(os.environ["FREE_BYTES"])
    torch.manual_seed(0)
    noise = torch.randn(WIDTH, WIDTH).mul_(0.02).bfloat16()
    matrices = [nn.Parameter(noise.clone()) for _ in range(num_layers)]
    norm = nn.LayerNorm(WIDTH, dtype=torch.bfloat16)
    if not os.environ.get("IS_NEW"):
        norm.weight.data.uniform_(0.8, 1.2)  # so that the model looks pretrained
    model = nn.Sequential(nn.ParameterList(matrices), norm)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    changes = noise.mul_(0.01).view(-1)

    result: dict[str, Any] = {"params": sum(each.numel() for each in model.parameters())}
    check = storage._check_memory

    def note_and_check(here: Any, site_bytes: int, *more: Any) -> None:
        result["site_estimate"] = site_bytes
        result["syncer_at_check"] = syncer and held_bytes(syncer)
        check(here, site_bytes, *more)

    storage._check_memory = note_and_check  # type: ignore[assignment]
    before_bytes, site_peak, syncer_peak, step = held_bytes(os.getpid()), 0, 0, 0
    with atoll.join(model, optimizer) as learner:
        access = learner._runtime._processes.operations.model
        while learner.step(tokens=64):
            step += 1
            optimizer.step()
            for matrix in matrices:  # a thin stripe: the costs don't depend on the values
                matrix.data.view(-1)[step % 61 :: 61].add_(changes[step % 61 :: 61])
            time.sleep(step_s)
            if not syncer:
                continue
            site_peak = max(site_peak, held_bytes(os.getpid()) - before_bytes)
            syncer_peak = max(syncer_peak, held_bytes(syncer))
            if learner.version >= NUM_ROUNDS * access.layout.num_fragments:
                needs = learner._runtime.terms.syncer_needs
                _, most_bytes = storage._syncer_memory(needs, bool(os.environ.get("IS_NEW")))
                result |= {
                    "site": site_peak,
                    "buffers": access.pool.num_buffers * access.pool.buffer_bytes,
                    "syncer": syncer_peak,
                    "syncer_estimate": result.pop("syncer_at_check") + most_bytes,
                }
                print(json.dumps(result), flush=True)
                os._exit(0)


if __name__ == "__main__":
    main()
