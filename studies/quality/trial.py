"""A trial is one run of one method. This module does trials, and stores their results.

A result is a line of JSON with all settings, and a key made from them. Several processes may work
on one file: each claims a trial first. If the process is gone, its claim no longer counts.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import platform
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Literal, get_args

import msgspec
import torch

from atoll import __version__
from atoll.demo.trainer.data import Sources, load_sources
from atoll.demo.trainer.settings import DataSettings
from baselines import data_parallel, data_parallel_averaged, diloco, local_step_1
from training import (
    Look,
    TrainingResult,
    TrainingSettings,
    TrainingStalled,
    simulate_training,
)

Method = Literal["data-parallel", "data-parallel-averaged", "local-step-1", "diloco", "decoupled"]
EVERY_STEP = ("data-parallel", "data-parallel-averaged", "local-step-1")
"""Methods that synchronise at every step, and don't merge fragments."""
NUMBERS = 2
"""Raise this when the same settings give other numbers, so that old results no longer count."""
ADDED: Mapping[str, Any] = {
    "protocol.first_H": "H",
    "protocol.growing_rounds": 40,
    "train.model.num_experts": 0,
    "context.apart_s": 0.0,
    "context.sets_pace": False,
    "context.sets_bits": False,
    "context.restart": {"has_peer_state": False, "rewarm_steps": 0},
}
"""Settings that are newer than the first results, by path, with the value that changes nothing.
With that value they are left out of the key, so that the old results still count."""

GONE: Mapping[str, Mapping[str, Any]] = {
    "data": {"token_dtype": "uint16", "leases": True},
    "step": {"num_micro_batches": 1},
}
"""Settings that no longer exist, but that are part of the keys of stored results."""

_DONE_BY: Mapping[str, Callable[[TrainingSettings, Sources], Iterator[Look | TrainingResult]]] = {
    "data-parallel": data_parallel,
    "data-parallel-averaged": data_parallel_averaged,
    "local-step-1": local_step_1,
    "diloco": diloco,
    "decoupled": simulate_training,
}


@dataclass(frozen=True, slots=True)
class Trial:
    """A method and its settings. Equal trials give equal numbers."""

    method: Method
    training: TrainingSettings

    def __post_init__(self) -> None:
        assert self.method in get_args(Method), self.method

    @property
    def seed(self) -> int:
        """The seed for weights, order of data, speeds and failures."""
        return self.training.train.seed

    @property
    def key(self) -> str:
        """A hash of everything that the numbers depend on."""
        text = json.dumps([NUMBERS, _relevant(self.plain())], sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    def plain(self) -> dict[str, Any]:
        """All settings, as values for JSON."""
        found: dict[str, Any] = msgspec.to_builtins({"method": self.method, **_tables(self)})
        return {key: _without_infinity(value) for key, value in found.items()}

    def with_seed(self, seed: int) -> Trial:
        """The same trial with another seed."""
        train = replace(self.training.train, seed=seed)
        return replace(self, training=replace(self.training, train=train))

    def run(self, sources: Sources) -> Iterator[Look | TrainingResult]:
        """Do the trial. Yields evaluations, and at the end the result."""
        return _DONE_BY[self.method](self.training, sources)

    def load(self) -> Sources:
        """Load the data of this trial."""
        train = self.training.train
        return load_sources(train.data, train.model.context)


def _tables(trial: Trial) -> dict[str, Any]:
    training = trial.training
    return {name: getattr(training, name) for name in training.__dataclass_fields__}


def _relevant(plain: dict[str, Any]) -> dict[str, Any]:
    """Only the settings that the numbers depend on. If others change, results still count."""
    kept = _without_added(plain)
    for table, settings in GONE.items():
        kept["train"][table] |= settings
    if kept["method"] in EVERY_STEP:
        protocol = {name: plain["protocol"][name] for name in ("M", "H")}
        return {**kept, "protocol": protocol, "merge": None, "uplink": None}
    if plain["protocol"]["first_H"] == "H":
        kept["protocol"].pop("growing_rounds", None)
    return kept


def _without_added(plain: dict[str, Any], path: str = "") -> dict[str, Any]:
    kept: dict[str, Any] = {}
    for key, value in plain.items():
        place = path + key
        if place in ADDED and value == ADDED[place]:
            continue
        kept[key] = _without_added(value, f"{place}.") if isinstance(value, dict) else value
    return kept


def _without_infinity(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _without_infinity(each) for key, each in value.items()}
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return value


# ---------------------------------------------------------------- stored results


@dataclass(frozen=True, slots=True)
class Kept:
    """A stored result."""

    settings: dict[str, Any]
    result: TrainingResult
    took_s: float
    machine: str


class ResultFile:
    """A file with a line per result."""

    def __init__(self, path: Path):
        self.path = path

    def find(self, trial: Trial) -> Kept | None:
        """The result of this trial, or None."""
        lines = self.path.read_text(encoding="utf-8").splitlines() if self.path.exists() else []
        key = trial.key
        for plain in (json.loads(line) for line in lines if key in line):
            result = msgspec.convert(plain["result"], TrainingResult)
            return Kept(plain["settings"], result, plain["took_s"], plain["machine"])
        return None

    def save(self, trial: Trial, result: TrainingResult, took_s: float, machine: str) -> None:
        """Add a result. It takes a single write, so lines of several processes don't mix."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        plain = {
            "key": trial.key,
            "numbers": NUMBERS,
            "atoll": __version__,
            "machine": machine,
            "took_s": round(took_s, 1),
            "settings": trial.plain(),
            "result": asdict(result),
        }
        with self.path.open("ab", buffering=0) as stream:
            stream.write(f"{json.dumps(plain, allow_nan=False)}\n".encode())

    def claim(self, trial: Trial) -> bool:
        """Claim a trial. Returns False if another running process has claimed it."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        file = self._claim_of(trial)
        while True:
            try:
                with file.open("x", encoding="utf-8") as stream:
                    stream.write(str(os.getpid()))
                return True
            except FileExistsError:
                if _is_running(file):
                    return False
                file.unlink(missing_ok=True)

    def release(self, trial: Trial) -> None:
        """Give back the claim of a trial."""
        self._claim_of(trial).unlink(missing_ok=True)

    def _claim_of(self, trial: Trial) -> Path:
        return self.path.with_name(f"{trial.key}.claim")


def _is_running(claim: Path) -> bool:
    """Whether the process that made a claim still exists."""
    try:
        pid = int(claim.read_text(encoding="utf-8"))
        os.kill(pid, 0)
    except (ValueError, FileNotFoundError, ProcessLookupError):
        return False
    except PermissionError:
        return True
    return pid != os.getpid()


# ---------------------------------------------------------------- doing trials

Report = Callable[[Trial, Look], None]


@dataclass(frozen=True, slots=True)
class Done:
    """A trial and its result. `fresh`: it was done now, and not read from a file."""

    trial: Trial
    result: TrainingResult
    took_s: float
    fresh: bool


class Workbench:
    """Does trials on one core, and loads their data only once."""

    def __init__(self, stored: ResultFile, report: Report = lambda trial, look: None):
        self.stored = stored
        self.report = report
        self._sources: dict[tuple[DataSettings, int], Sources] = {}

    def do(self, trials: Sequence[Trial]) -> Iterator[Done]:
        """Do all trials that have no result yet, in order.

        It skips those that another process has claimed. If a simulated run gets stuck, it says so
        and goes on with the next trial.
        """
        torch.set_num_threads(1)
        for trial in trials:
            kept = self.stored.find(trial)
            if kept is not None:
                yield Done(trial, kept.result, kept.took_s, fresh=False)
            elif self.stored.claim(trial):
                try:
                    yield self._one(trial)
                except TrainingStalled as error:
                    print(f"{trial.method}, seed {trial.seed}: {error}", file=sys.stderr)
                finally:
                    self.stored.release(trial)

    def _one(self, trial: Trial) -> Done:
        began_s = time.monotonic()
        for each in trial.run(self._sources_of(trial)):
            if isinstance(each, TrainingResult):
                took_s = time.monotonic() - began_s
                self.stored.save(trial, each, took_s, machine())
                return Done(trial, each, took_s, fresh=True)
            self.report(trial, each)
        raise AssertionError("the last thing that a trial yields is its result")

    def _sources_of(self, trial: Trial) -> Sources:
        train = trial.training.train
        key = (train.data, train.model.context)
        if key not in self._sources:
            self._sources[key] = trial.load()
        return self._sources[key]


def machine() -> str:
    """The machine and versions behind a result."""
    return f"{platform.machine()}, Python {platform.python_version()}, torch {torch.__version__}"
