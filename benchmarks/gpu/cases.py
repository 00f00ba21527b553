"""Runs the cases of a part, and records their results.

A case gets a folder and a deadline. Whatever it does, its processes are gone afterwards, its result
is in the part's file, and the next case runs.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import psutil
import torch
from _common import machine

import atoll
from gpu.corpus import BUILD

Result = dict[str, Any]
PYTHON = sys.executable
ATOLL = (PYTHON, "-m", "atoll")
POLL_S = 0.25
SHOWN_LINES = 12
VERSIONS = ("torch", "transformers", "peft", "bitsandbytes")


@dataclass(frozen=True)
class Hardware:
    """This machine. The benchmark only uses its first GPU."""

    gpu: str
    """The GPU's name; empty if there is none."""
    gpu_gb: float
    cores: int
    memory_gb: float
    free_disk_gb: float

    @classmethod
    def here(cls) -> Hardware:
        """Look at this machine."""
        gpu = torch.cuda.get_device_properties(0) if torch.cuda.is_available() else None
        return cls(
            gpu.name if gpu else "",
            gigabytes(gpu.total_memory if gpu else 0),
            len(os.sched_getaffinity(0)),
            gigabytes(psutil.virtual_memory().total),
            gigabytes(shutil.disk_usage(tempfile.gettempdir()).free),
        )

    def obstacle(self, *packages: str, gpu_gb: float = 0) -> str:
        """Why a case with these needs can't run here; empty if it can."""
        if missing := [name for name in packages if find_spec(name) is None]:
            return f"it needs the package {' and '.join(missing)}"
        return f"it needs a GPU with {gpu_gb:g} GB" if gpu_gb > self.gpu_gb else ""


def gigabytes(num_bytes: float) -> float:
    return round(num_bytes / 1e9, 2)


class CaseFailed(Exception):
    """A command has failed, or the case's time is over."""


@dataclass(frozen=True)
class Case:
    """One measurement."""

    name: str
    measure: Callable[[Workspace], None]
    """Runs the commands, and adds what it finds to `Workspace.result`."""
    limit_s: float
    obstacle: str = ""
    """Why the case can't run on this machine; empty if it can."""


@dataclass
class Workspace:
    """The folder and the processes of one case."""

    folder: Path
    log: Path
    environment: dict[str, str]
    deadline_s: float
    is_interrupted: threading.Event
    result: Result = field(default_factory=dict)
    """What is known so far. It is recorded even if the case fails."""

    def run(self, *command: str, on_poll: Callable[[], None] = lambda: None) -> None:
        """Run a command in the folder. Raises CaseFailed unless it exits with 0 in time."""
        with self.log.open("a") as log:
            print("$", *command, file=log, flush=True)
            process = subprocess.Popen(
                command,
                cwd=self.folder,
                env=self.environment | {"BENCH_FOLDER": str(self.folder)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        try:
            while process.poll() is None:
                if self.is_interrupted.wait(POLL_S) or time.monotonic() > self.deadline_s:
                    raise CaseFailed("its time is over")
                on_poll()
        finally:
            process.kill()
            process.wait()
        if process.returncode != 0:
            raise CaseFailed(f"exit code {process.returncode}")

    def processes(self) -> list[psutil.Process]:
        """All processes of this case. Those of `atoll up` outlive their parents."""
        return [
            process
            for process in psutil.process_iter(["environ"])
            if (process.info["environ"] or {}).get("BENCH_FOLDER") == str(self.folder)
        ]

    def close(self) -> None:
        """Kill the processes, and move the logs of Atoll's run beside the case's log."""
        while processes := self.processes():  # a supervisor may just have started another one
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            time.sleep(POLL_S)
        for path in self.folder.rglob("*.log"):
            shutil.move(path, self.log.with_suffix(f".{path.parent.name}.{path.name}"))
        shutil.rmtree(self.folder)


@dataclass
class Bench:
    """What all parts share."""

    hardware: Hardware
    tokens: Path
    is_small: bool
    results: Path
    only: Sequence[str] = ()
    """The names of the cases to run; all if it is empty."""
    names: list[str] = field(default_factory=list)
    """The names of all cases so far, whether or not they were chosen."""
    outcomes: dict[str, str] = field(default_factory=dict)
    """For each case so far: "passed", "failed" or "not run"."""

    def run(self, part: str, cases: Sequence[Case], at_once: int = 1) -> list[Result]:
        """Run some cases, and record each result as soon as it is known."""
        self.names += [case.name for case in cases]
        cases = [case for case in cases if case.name in self.only or not self.only]
        size = "-small" if self.is_small else ""
        path = self.results / f"gpu_{part}-{_slug(self.hardware.gpu or 'cpu')}{size}.jsonl"
        print(f"{part}: {len(cases)} cases, whose results go to {path}", flush=True)
        versions = {name: metadata.version(name) for name in VERSIONS if find_spec(name)}
        conditions = machine() | asdict(self.hardware) | versions
        conditions |= {"atoll": atoll.__version__, "date": time.strftime("%Y-%m-%d")}
        results, is_interrupted = [], threading.Event()
        pool = ThreadPoolExecutor(max(1, at_once))
        try:
            futures = [pool.submit(self._attempt, part, case, is_interrupted) for case in cases]
            for future in as_completed(futures):
                results.append(result := future.result())
                self.outcomes[result["case"]] = result["outcome"]
                self.results.mkdir(parents=True, exist_ok=True)
                with path.open("a") as file:
                    print(json.dumps(result | {"conditions": conditions}), file=file)
                print(_as_text(result), flush=True)
        finally:
            is_interrupted.set()
            pool.shutdown(cancel_futures=True)
        return results

    def _attempt(self, part: str, case: Case, is_interrupted: threading.Event) -> Result:
        if case.obstacle:
            return {"case": case.name, "outcome": "not run", "why": case.obstacle}
        log = BUILD / "logs" / f"{part}-{_slug(case.name)}.log"
        log.parent.mkdir(parents=True, exist_ok=True)
        for old in log.parent.glob(f"{log.stem}.*"):
            old.unlink()
        log.touch()
        print(f"  {case.name}: started, with its log in {log}", flush=True)
        began_s, folder = time.monotonic(), Path(tempfile.mkdtemp(prefix="bench-gpu-"))
        space = Workspace(folder, log, self._environment(), began_s + case.limit_s, is_interrupted)
        outcome: Result = {"outcome": "passed"}
        try:
            case.measure(space)
        except Exception as error:  # noqa: BLE001  # whatever went wrong, the other cases still run
            why = str(error) if isinstance(error, CaseFailed) else traceback.format_exc()
            lines = log.read_text(errors="replace").splitlines()[-SHOWN_LINES:]
            outcome = {"outcome": "failed", "why": why, "last_lines": lines}
        finally:
            space.close()
        took_s = round(time.monotonic() - began_s)
        return {"case": case.name, **outcome, "took_s": took_s, **space.result}

    def _environment(self) -> dict[str, str]:
        folders = os.environ.get("PYTHONPATH", "").split(os.pathsep)
        return os.environ | {
            "PYTHONPATH": os.pathsep.join([*filter(None, folders), str(Path(__file__).parents[1])]),
            "BENCH_TOKENS": str(self.tokens),
            "CUDA_VISIBLE_DEVICES": os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0],
            "HF_HUB_OFFLINE": "1",
            "TORCHINDUCTOR_COMPILE_THREADS": "4",  # several cases compile at once
        }


def _slug(name: str) -> str:
    return re.sub(r"[^a-z0-9.]+", "-", name.lower())


def _as_text(result: Result) -> str:
    details = {key: value for key, value in result.items() if key not in ("case", "outcome")}
    lines = [f"  {result['case']}: {result['outcome']}"]
    lines += [f"    | {line}" for line in details.pop("last_lines", ())]
    return "\n".join([*lines, *(f"    {key}: {value}" for key, value in details.items())])
