"""The training behind `atoll learner`, in a separate file because importing torch takes seconds.

The run file comes from the syncer, which someone else may operate. The run file must therefore
never decide which files this machine reads: only the command line does.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import time
import tomllib
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, TextIO, cast

import torch
import torch.distributed as dist
from torch import nn

from atoll.core.settings import SettingsError
from atoll.learner import IslandOptions, Learner, join
from atoll.learner.join import fetch_run_file
from atoll.run.lines import Lines
from atoll.run.run_file import RunFile, parse
from atoll.train.data import Batch, TokenSource, load_sources, stack
from atoll.train.model import Layer, build_model
from atoll.train.settings import TrainSettings
from atoll.train.step import build_optimizer, learning_rate_at, set_learning_rate, train_step

log = logging.getLogger("atoll.learner")


def fetch_run(invite: Path, options: IslandOptions) -> RunFile:
    """Get the run file from the syncer."""
    run = parse(tomllib.loads(fetch_run_file(invite, options)))
    if not run.names_model:
        raise SettingsError(
            f"run {run.name!r} has no built-in model: join it from your own loop, with "
            "atoll.join(...)"
        )
    return run


def with_site_options(
    run: RunFile, device: str, data: str, batch_size: int, threads: int
) -> RunFile:
    """Apply this machine's command-line options to the run file."""
    train, local = run.train, run.local
    kind = train.data.kind
    if data and kind == "stdlib":
        raise SettingsError(
            "don't pass --data: this run trains on Python's own source ([train.data] kind "
            '= "stdlib")'
        )
    if not data and kind != "stdlib":
        # Never read the path in the run file: the syncer's operator could name a private key on
        # this machine, and then read it out of the merged model.
        what = "a data set" if kind == "huggingface" else "a file or folder"
        raise SettingsError(
            f"run {run.name!r} trains on {kind} data: add --data with {what}. For safety, "
            "Atoll ignores the path in the run file (it suggests "
            f"{train.data.path!r})"
        )
    train = replace(train, data=replace(train.data, path=data))
    train = replace(train, device=device or train.device, batch_size=batch_size or train.batch_size)
    try:
        torch.empty(0, device=train.device)
    except (RuntimeError, AssertionError) as error:  # AssertionError: not in this torch build
        why = str(error).partition("\n")[0]
        raise SettingsError(
            f"can't train on {train.device!r} here ({why}): use another --device"
        ) from error
    return replace(run, train=train, local=replace(local, threads=threads or local.threads))


def take_part(
    run: RunFile, invite: Path, name: str, options: IslandOptions, out: Output, shard: bool
) -> Learner:
    """Train until the run is over or this learner has to leave."""
    has_group = _num_processes() > 1
    if has_group:
        run = replace(run, train=replace(run.train, device=_join_group(run.train.device)))
    torch.set_num_threads(run.local.threads)
    model: nn.Module = build_model(run.train.model, run.train.seed)
    model = distribute(model, run.train, shard=shard) if has_group else model.to(run.train.device)
    optimizer = build_optimizer(model, run.train.optimizer)
    sources = load_sources(run.train.data, run.train.model.context)
    if is_first():
        log.info("training data: %s", sources.train.description)
    with join(model, optimizer, invite=invite, name=name, options=options) as me:
        out.write({"event": "joined", "incarnation": me.incarnation, "data": me.data_seed})
        out.write({"event": "restored", **asdict(me.restored)})
        for record in _train(run, me, model, optimizer, sources.train):
            out.write(record)
            if record["step"] % 50 == 0 and not out.as_json and is_first():
                line = "step {step}  loss {loss:.3f}  run {progress:.0%}".format(**record)
                say(line, sys.stderr)
    if has_group:
        dist.destroy_process_group()
    return me


def _train(
    run: RunFile,
    learner: Learner,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    source: TokenSource,
) -> Iterator[dict[str, Any]]:
    """Train until the run is over. Yields the metrics of each step.

    Three things differ from an ordinary loop: the learning rate follows the progress of the whole
    run, batches come from the run's data leases, and `learner.step` reports each step.
    """
    settings, device = run.train, torch.device(run.train.device)
    batches: Iterator[Batch] = learner.batches(source, settings.batch_size, collate=stack)
    began_s = time.monotonic()
    for step, batch in enumerate(batches, start=1):
        learning_rate = learning_rate_at(learner.progress, settings.optimizer)
        set_learning_rate(optimizer, learning_rate)
        loss = train_step(model, optimizer, batch.to(device), settings.step)
        # Slower steps leave time for the other processes on a small machine.
        time.sleep(max(0.0, began_s + run.local.min_step_s - time.monotonic()))

        learner.step(tokens=settings.step_tokens, loss=loss)
        took_s = time.monotonic() - began_s
        yield {
            "step": step,
            "tokens": step * settings.step_tokens,
            "loss": float(loss),
            "learning_rate": learning_rate,
            "progress": learner.progress,
            "step_s": took_s,
            "repeated_items": learner.repeated_items,
        }
        began_s = time.monotonic()


class Output:
    """Writes metrics to a file and to standard output. If the disk is full, lines are dropped."""

    def __init__(self, path: Path | None, as_json: bool):
        self.as_json = as_json
        self._file = None
        if path is not None:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._file = Lines(path)

    def write(self, record: dict[str, object]) -> None:
        if self._file is not None:
            self._file.add(record)
        if self.as_json:
            say(json.dumps(record), sys.stdout)


def say(text: str, out: TextIO) -> None:
    """Print a line. Carry on if the disk is full, but raise if the pipe is closed."""
    try:
        print(text, file=out, flush=True)
    except BrokenPipeError:
        raise
    except OSError as error:
        log.debug("can't print a line: %s", error)


# ---------------------------------------------------------------- several processes


def _num_processes() -> int:
    """How many processes torchrun has started for this learner; 1 without torchrun."""
    return int(os.environ.get("WORLD_SIZE", "1"))


def is_first() -> bool:
    """Whether this process is rank 0, the only one that writes files and reports progress."""
    return _num_processes() <= 1 or os.environ.get("RANK", "0") == "0"


def _join_group(device: str) -> str:
    """Join the process group. Returns this process's device: with CUDA, each has its own GPU."""
    if device == "cuda":
        device = f"cuda:{os.environ['LOCAL_RANK']}"
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.startswith("cuda") else "gloo")
    return device


def distribute(model: nn.Module, settings: TrainSettings, *, shard: bool) -> nn.Module:
    """Move the model to its device, and wrap it in DDP, or in FSDP2 if `shard`."""
    if not shard:
        return nn.parallel.DistributedDataParallel(model.to(settings.device))
    if settings.optimizer.kind == "muon":
        raise SettingsError("muon needs whole matrices: remove --shard, or use adamw")
    from torch.distributed.fsdp import fully_shard

    for module in model.modules():
        if isinstance(module, Layer):
            fully_shard(module.to(settings.device))  # one by one: the whole model may not fit
    return cast(nn.Module, fully_shard(model.to(settings.device)))
