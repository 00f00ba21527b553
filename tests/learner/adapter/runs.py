"""Runs a script of `scripts/` at several sites, and reads what its model has received."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import accumulate, groupby, pairwise
from pathlib import Path
from statistics import median
from typing import Literal

import torch
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy

import warm
from launcher.sites import LIMIT_S, Run
from learner.adapter.scripts import reef

SCRIPTS = Path(__file__).with_name("scripts")
SITES = ("ann", "bob", "cy")
"""With an accumulation of 2, they divide both the batch and the steps, and scale the rate."""
Way = Literal["up", "run", "by hand"]


@dataclass(frozen=True)
class Step:
    site: str
    at_s: float
    rows: list[int]
    rate: float
    """How far the odometer has moved. After a merge, that isn't the rate."""


@dataclass(frozen=True)
class Sites:
    """A working folder with the scripts."""

    home: Path
    env: dict[str, str]

    def call(self, *words: object, **more: str) -> subprocess.CompletedProcess[str]:
        """Run Python there."""
        return subprocess.run(
            [sys.executable, *map(str, words)],
            cwd=self.home,
            env=os.environ | self.env | more,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=LIMIT_S,
            check=False,
        )

    def up(
        self, command: str, names: Sequence[str] = SITES, run: str = "", *options: str
    ) -> subprocess.CompletedProcess[str]:
        """`run` has more lines for the run file."""
        tables = "".join(f'[[site]]\nname = "{name}"\non = "here"\n' for name in names)
        launch = f'[launch]\ncommand = "{sys.executable} {command}"\n'
        (self.home / "reef.toml").write_text(f'[run]\nrun = "reef"\n{run}\n{launch}{tables}')
        for file in self.home.glob("*.ready"):
            file.unlink()
        return self.call("-m", "atoll", "up", "reef.toml", *options, SITES=str(len(names)))

    def train(self, command: str, way: Way = "up") -> None:
        """Train at three sites, and export the model."""
        if way == "up":
            done = self.up(command)
            assert done.returncode == 0, done.stdout
            print(done.stdout)
            done = self.call("-m", "atoll", "down", "reef", "--out", "export")
            assert done.returncode == 0, done.stdout
            return
        with ExitStack() as stack:
            run = Run(self.home, stack).begin("--sites", len(SITES))
            supervisor = ["-m", "atoll", "run", "--", sys.executable] if way == "run" else []
            words = [sys.executable, *supervisor, *command.split()]
            env = os.environ | self.env | {"ATOLL_INVITE": "reef/run.invite", "SITES": "3"}
            processes = []
            for name in SITES:
                process = subprocess.Popen(words, cwd=self.home, env=env | {"ATOLL_NAME": name})
                stack.callback(process.wait)
                stack.callback(process.terminate)
                processes.append(process)
            assert [process.wait(LIMIT_S) for process in processes] == [0] * len(SITES)
            run.export()

    def steps(self, names: Sequence[str] = SITES) -> list[Step]:
        """Those of all sites, in the order of their times. A site's last has a rate of 0."""
        found = []
        for name in names:
            lines = map(json.loads, (self.home / f"{name}.jsonl").read_text().splitlines())
            groups = [list(batches) for _, batches in groupby(lines, key=lambda line: line[2])]
            for batches, following in pairwise([*groups, groups[-1]]):
                rows = [row for batch in batches for row in batch[1]]
                found.append(Step(name, batches[0][0], rows, following[0][2] - batches[0][2]))
        return sorted(found, key=lambda step: step.at_s)


@contextmanager
def sites_in(home: Path, *imports: str, paths: Sequence[Path] = ()) -> Iterator[Sites]:
    """`imports` are loaded once for all processes."""
    shutil.copytree(SCRIPTS, home, dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__"))
    with ExitStack() as stack:
        env = stack.enter_context(warm.server("atoll", *imports)) if imports else {}
        yield Sites(home, env | {"PYTHONPATH": warm.python_path(*paths)})


def check_rows(steps: Sequence[Step], num_rows: int, step_rows: int) -> None:
    """The sites have divided one machine's rows, and its batch of `step_rows`."""
    rows = [row for step in steps for row in step.rows]
    assert 0.98 <= len(rows) / num_rows <= 1.08, "the run has the config's length"
    assert len(set(rows)) >= 0.9 * num_rows, "sites that shuffle by themselves get 70 to 75%"
    for site in {step.site for step in steps}:
        own = [len(step.rows) for step in steps if step.site == site]
        assert sum(own) <= 0.65 * num_rows, f"{site} saves time"
        assert median(own) <= 0.55 * step_rows, f"{site}'s batch is divided"


def rate_factors(steps: Sequence[Step], first: float, last: float, skipped: float = 0) -> float:
    """The median rate in this part of the run, as a multiple of one machine's at that point."""
    done = [skipped + rows / reef.NUM_ROWS for rows in accumulate(len(step.rows) for step in steps)]
    pairs = zip(steps, done, strict=True)
    return median(step.rate / (reef.RATE * (1 - at)) for step, at in pairs if first < at < last)


def check_model(home: Path, names: Sequence[str] = SITES) -> None:
    """The export has 90% of one machine's gain, and every site's script has saved it."""
    exported, model = load_file(home / "export/model.safetensors"), reef.Net()
    untrained_loss = _held_out_loss(model)
    optimizer = torch.optim.Adam(model.parameters(), reef.RATE)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, reef.NUM_STEPS)
    for rows in torch.randperm(reef.NUM_ROWS).chunk(reef.NUM_STEPS):
        optimizer.zero_grad()
        cross_entropy(model.logits(rows), reef.CLASSES[rows]).backward()
        optimizer.step()
        schedule.step()
    gain = untrained_loss - _held_out_loss(model)
    model.load_state_dict(exported)
    assert (untrained_loss - _held_out_loss(model)) / gain >= 0.9
    for name in names:
        torch.testing.assert_close(
            load_file(home / f"{name}.safetensors"), exported, atol=0, rtol=0
        )


@torch.no_grad()
def _held_out_loss(model: reef.Net) -> float:
    return float(cross_entropy(model.logits(reef.HELD_OUT), reef.CLASSES[reef.HELD_OUT]))
