"""The examples, unchanged, in short runs with a real syncer."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

import warm
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.template import run_file_text
from cli.served import LIMIT_S, served

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


def run_file(folder: Path, tokens: int) -> Path:
    path = folder / "reef.toml"
    text = run_file_text("reef", free_port(), "127.0.0.1", 1, tokens)
    path.write_text(text)
    return path


def example(name: str, *options: object) -> str:
    """Run an example. Returns its output."""
    done = subprocess.run(
        [sys.executable, str(EXAMPLES / name), *map(str, options)],
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
def test_own_loop_trains_to_the_end_of_the_run(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "reef")
    with served(run_file(tmp_path, 20_000), folder.root):
        said = example("own_loop.py", "--invite", folder.invite, "--name", "site-a")
    losses = [float(line.split()[3]) for line in said.splitlines()]
    assert losses[-1] < losses[0] / 2
    assert said.splitlines()[-1].endswith("run 100%")


@pytest.mark.slow
def test_nanogpt_like_trains_evaluates_and_saves(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "reef")
    text, saved = tmp_path / "input.txt", tmp_path / "last.pt"
    text.write_text("to be, or not to be: that is the question.\n" * 600)
    with served(run_file(tmp_path, 40_000), folder.root):
        options = ["--invite", folder.invite, "--name", "site-a", "--text", text]
        said = example("nanogpt_like.py", *options, "--workers", 1, "--save", saved)
    last = said.splitlines()[-1].split()
    assert float(last[4]) < 4.0 and last[-1] == "100%"
    kept = torch.load(saved, weights_only=True)
    assert kept and all(values.isfinite().all() for values in kept.values())


@pytest.mark.heavy
def test_learners_with_several_processes_finish_a_run_despite_kills(
    tmp_path: Path,
) -> None:
    """One learner uses FSDP2, one DDP, one is a single process, with the commands of the docs."""
    folder = RunFolder(tmp_path / "reef")
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    torchrun += ["--nproc-per-node", "2", "--max-restarts", "9"]
    several, single = str(EXAMPLES / "several_processes.py"), str(EXAMPLES / "own_loop.py")
    commands = {
        "site-a": [*torchrun, several, "--shard"],
        "site-b": [*torchrun, several],
        "site-c": [sys.executable, single],
    }
    own = {**warm.cold(), "PYTHONUNBUFFERED": "1", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
    with served(run_file(tmp_path, 400_000), folder.root), ExitStack() as stack:
        islands = {}
        for name, command in commands.items():
            log = stack.enter_context((tmp_path / f"{name}.log").open("w"))
            command += ["--invite", str(folder.invite), "--name", name]
            islands[name] = subprocess.Popen(command, stdout=log, stderr=log, env=own)
            stack.callback(islands[name].wait, LIMIT_S)
            stack.callback(islands[name].terminate)  # torchrun ends its own then

        def lives(name: str) -> int:
            """How often this learner has joined and made a step."""
            return (tmp_path / f"{name}.log").read_text().count("step 0 ")

        for name, victim in (("site-a", 0), ("site-b", 1)):
            wait_until(lambda name=name: lives(name) == 1)
            os.kill(children_of(islands[name].pid)[victim], signal.SIGKILL)
        for name, island in islands.items():
            assert island.wait(LIMIT_S) == 0, (tmp_path / f"{name}.log").read_text()
    assert [lives(name) for name in commands] == [2, 2, 1]


def children_of(pid: int) -> list[int]:
    """The processes that torchrun has started, sorted by rank."""
    return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def wait_until(is_so: Callable[..., object]) -> None:
    until_s = time.monotonic() + LIMIT_S
    while not is_so():
        assert time.monotonic() < until_s
        time.sleep(0.1)
