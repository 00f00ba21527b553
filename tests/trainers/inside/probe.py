"""Writes down what a model is trained on, without the help of Atoll or of the trainer.

Every Python process of a trainer's environment imports this at its start. An input counts once a
backward pass has followed it, so evaluations and prefetched batches don't. Each process appends
lines to `$PROBE_FOLDER/SITE.PID`:

    ["tokens", 1024, [5, 17, ...]]    these went into an embedding with 1,024 rows
    ["picture", "9f3a..."]            a picture with this checksum went into a convolution
    ["loaded", "9f3a...", 17]         a loader made that picture from sample 17 of its dataset
    ["rate", 0.001]                   an optimizer took a step

`$PROBE_FOLDER.rates` has the learning rates of all processes, in the order of their steps.

A tiny model's steps would outrun any merge, so a step takes at least `$PROBE_STEP_S` seconds.
The site `$PROBE_LATE_SITE` starts late. The other site is killed once, after `$PROBE_KILL_STEP`.
"""

from __future__ import annotations

import hashlib
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from functools import wraps
from pathlib import Path
from types import ModuleType
from typing import Any

FOLDER, STEP_S = "PROBE_FOLDER", "PROBE_STEP_S"
LATE_SITE, KILL_STEP = "PROBE_LATE_SITE", "PROBE_KILL_STEP"
LATE_STEPS = 20
"""The late site creates its optimizer when another site has taken this many steps."""
SITE = os.environ.get("ATOLL_NAME", "alone")


def after_import(name: str, hook: Callable[[ModuleType], None]) -> None:
    """Call `hook` with a module once it has been imported."""

    class Finder:
        def find_spec(self, wanted: str, path: Any = None, target: Any = None) -> Any:
            if wanted != name:
                return None
            later = sys.meta_path[sys.meta_path.index(self) + 1 :]
            spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)))
            run = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                run(module)
                if module.__name__ == name:
                    hook(module)

            spec.loader.exec_module = exec_module
            return spec

    sys.meta_path.insert(0, Finder())


def write(lines: list[list[Any]]) -> None:
    with open(f"{os.environ[FOLDER]}/{SITE}.{os.getpid()}", "a") as file:  # noqa: PTH123
        file.write("".join(json.dumps(line) + "\n" for line in lines))


def checksums_of(pictures: Any) -> list[str]:
    values = pictures.detach().cpu().float().contiguous().numpy()
    return [hashlib.sha1(picture).hexdigest()[:16] for picture in values]


def watch_model(torch: Any) -> None:
    backward, pending = torch.autograd.backward, []

    def before_forward(module: Any, inputs: tuple[Any, ...]) -> None:
        if not torch.is_grad_enabled() or not inputs:
            return
        if isinstance(module, torch.nn.Embedding):
            line = ["tokens", module.num_embeddings, inputs[0].flatten().tolist()]
            if line not in pending:  # nanochat looks its tokens up in several embeddings
                pending.append(line)
        elif isinstance(module, torch.nn.Conv2d) and module.in_channels == 3:
            pending.extend(["picture", checksum] for checksum in checksums_of(inputs[0]))

    @wraps(backward)
    def counted_backward(*args: Any, **options: Any) -> None:
        write(pending)
        pending.clear()
        backward(*args, **options)

    hook = torch._disable_dynamo(before_forward)  # unlike torch.compiler.disable, it imports late
    torch.nn.modules.module.register_module_forward_pre_hook(hook)
    torch.autograd.backward = counted_backward


def watch_loaders(torch: Any) -> None:
    """A picture is cropped and flipped at random, so only its loader knows which row it is."""
    fetcher = torch.utils.data._utils.fetch._MapDatasetFetcher
    fetch = fetcher.fetch

    def tensors_in(batch: object) -> Iterator[Any]:
        if isinstance(batch, torch.Tensor):
            yield batch
        elif isinstance(batch, Mapping | list | tuple):
            for part in batch.values() if isinstance(batch, Mapping) else batch:
                yield from tensors_in(part)

    def noted_fetch(self: Any, rows: Any) -> Any:
        batch = fetch(self, rows)
        for tensor in tensors_in(batch):
            if tensor.dim() == 4 and tensor.shape[1] == 3:
                pairs = zip(checksums_of(tensor), rows, strict=True)
                write([["loaded", checksum, int(row)] for checksum, row in pairs])
        return batch

    fetcher.fetch = noted_fetch


def watch_steps() -> None:
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    next_step_s, num_steps = 0.0, 0

    def before_step(optimizer: Any, *_: object) -> None:
        nonlocal next_step_s, num_steps
        if optimizer.param_groups and "lr" in optimizer.param_groups[0]:
            rate = min(float(group["lr"]) for group in optimizer.param_groups)
            write([["rate", rate]])
            with Path(os.environ[FOLDER]).with_suffix(".rates").open("a") as file:
                file.write(f"{rate}\n")
            time.sleep(max(0.0, next_step_s - time.monotonic()))
            next_step_s = time.monotonic() + float(os.environ.get(STEP_S, 0))
            num_steps += 1
            if str(num_steps) == os.environ.get(KILL_STEP) and os.environ[LATE_SITE] != SITE:
                kill_once()

    register_optimizer_step_pre_hook(before_step)


def kill_once() -> None:
    flag = Path(os.environ[FOLDER]).with_name("killed")
    if not flag.exists():
        flag.write_text(SITE)
        os.kill(os.getpid(), signal.SIGKILL)


def start_late(torch: Any) -> None:
    """Every trainer creates its optimizer after loading, and before it joins the run."""
    create = torch.optim.Optimizer.__init__

    @wraps(create)
    def create_late(*args: Any, **options: Any) -> None:
        folder = Path(os.environ[FOLDER])
        while all(file.read_text().count('["rate"') < LATE_STEPS for file in folder.iterdir()):
            time.sleep(0.5)
        create(*args, **options)

    torch.optim.Optimizer.__init__ = create_late


def watch(torch: ModuleType) -> None:
    if os.environ.get(LATE_SITE) == SITE:
        start_late(torch)
    watch_model(torch)
    watch_loaders(torch)
    watch_steps()


if FOLDER in os.environ:
    after_import("torch", watch)
