"""Large fine-tunes on thin links, as small twins. Does every site's work reach the model?

    python benchmarks/twin.py                      # all cells, about an hour
    python benchmarks/twin.py --cells 8b-100mbit

A twin has 8.4 million parameters. Its links are slower than the real ones by as much as its model
is smaller, so each transfer takes as long as at full size. Control messages share those links. The
syncer, the learners and the settings are real. A step stands for 2 s, and only adds a constant. To
save time, each cell speeds up its steps and links alike. Merging is far cheaper than at full size,
and fixed timeouts are more generous by the speed-up.

Each site changes one column in sixteen that no other site changes, so the export shows whose work
it has. Every cell runs twice: with the first site beside the syncer, as under `atoll up`, and with
that site behind a link like the last site's. The exit code is 1 if a site has less than 90% of its
share, or doesn't end with the exported model, or a run has under ten rounds. The bucket needs
`make setup-extras`.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1] / "scripts"))

from _common import machine, processor, write_results
from _linked_run import LinkedRun
from _twin_site import NUMEL, steps_of_sites
from safetensors.torch import load_file

from atoll.demo.chaos.network import Links
from atoll.demo.chaos.proxy import Shape
from atoll.launcher.config.ports import free_port
from s3_server import s3_server

STEP_S = 2.0
LEAST_SHARE = 0.9
LEAST_ROUNDS = 10
LIMIT_S = 1800.0
SITE = str(Path(__file__).resolve().with_name("_twin_site.py"))
SYNCER = (
    "import runpy, atoll.tensors.tiles as tiles; tiles.TILE_NUMEL = 1 << 17; "
    "runpy.run_module('atoll', run_name='__main__')"
)
"""Smaller tiles, so that a fragment has several, as at full size."""

Speed = tuple[float, float]
"""Mbit/s up and down, at full size."""
NEAR: Speed = (0.0, 0.0)
PLACES = ["near", "far"]
"""Where the first site is."""


@dataclass(frozen=True)
class Cell:
    """A run at full size, and how much faster its twin plays."""

    params: float
    links: tuple[Speed, ...]
    """Those of all sites but the first."""
    steps: int
    """For each site: at least ten rounds after version 0."""
    speed_up: float
    dip_steps: tuple[int, int] = (0, 0)
    """Between these steps, the links have a tenth of their speed."""
    num_ranks: int = 1
    """The last site's processes."""
    in_bucket: bool = False
    is_new: bool = False
    """Whether it merges like a large new model, and so uses fewer bits."""


THIN = ((100.0, 100.0),)
REGIONS = tuple((mbit_s, mbit_s) for mbit_s in (5e3, 4e3, 4e3, 3e3, 3e3, 2e3, 2e3))
CELLS = {
    "1b-100mbit": Cell(1e9, THIN, steps=560, speed_up=8),
    "8b-1gbit": Cell(8e9, ((1e3, 1e3),), steps=440, speed_up=5),
    "8b-100mbit": Cell(8e9, THIN, steps=2800, speed_up=20),
    "12b-eight-sites": Cell(12e9, REGIONS, steps=240, speed_up=2),
    "20-up-200-down": Cell(1e9, ((20.0, 200.0),), steps=2100, speed_up=15),
    "falls-to-a-tenth": Cell(1e9, THIN, steps=1300, speed_up=10, dip_steps=(200, 800)),
    "two-ranks": Cell(1e9, THIN, steps=520, speed_up=5, num_ranks=2),
    "bucket": Cell(1e9, THIN, steps=720, speed_up=5, in_bucket=True),
    "new-model": Cell(1e9, ((10.0, 20.0),), steps=2400, speed_up=12, num_ranks=2, is_new=True),
}


@dataclass(frozen=True)
class Result:
    """What the export holds, and what the status said meanwhile."""

    shares: list[float]
    """Each site's part of the export, divided by its part of all steps that were trained."""
    have_final_model: bool
    num_rounds: int
    sync_interval_why: str
    """What the status said about the rounds, half-way through."""
    first_step_s: float
    """From having the model to the first step, at the slowest site. No transfer is part of that, so
    it is in the twin's own seconds."""
    early_steps: int
    """The fewest steps that a site had taken when version 0 was saved."""
    healthy_share: float
    complaints: list[str]
    """The first few reasons why the run wasn't healthy."""

    @property
    def is_good(self) -> bool:
        is_long_enough = self.num_rounds >= LEAST_ROUNDS
        return is_long_enough and self.have_final_model and min(self.shares) >= LEAST_SHARE


class Twin:
    """One run of a cell."""

    def __init__(self, cell: Cell, has_near: bool, run: LinkedRun) -> None:
        self.cell, self.run = cell, run
        self.speeds = (NEAR if has_near else cell.links[-1], *cell.links)

    def play(self) -> Result:
        cell, num_sites = self.cell, len(self.speeds)
        length = ["--steps", str(cell.steps * num_sites)]
        tables = '[merge]\nrule = "mean"\n' if cell.is_new else ""
        links = self.run.open(num_sites, length, [sys.executable, "-c", SYNCER], tables)
        self._shape(links, 1.0)
        for number in range(num_sites):
            self.run.start_site(number, self._command(number))
        statuses = []
        for status in self.run.statuses(LIMIT_S):
            statuses.append(status)
            step = max(site["step"] for site in status["learners"].values())
            first, last = cell.dip_steps
            self._shape(links, 0.1 if first <= step < last else 1.0)
        return self._result(statuses)

    def _shape(self, links: Links, factor: float) -> None:
        scale = factor * self.cell.speed_up * NUMEL / self.cell.params
        for number, (up, down) in enumerate(self.speeds):
            links.shape([number], Shape(up * scale), Shape(down * scale))

    def _command(self, number: int) -> list[str]:
        python = [sys.executable]
        if self.cell.num_ranks > 1 and number == len(self.speeds) - 1:
            ranks = [f"--nproc-per-node={self.cell.num_ranks}", f"--master-port={free_port()}"]
            python += ["-m", "torch.distributed.run", *ranks]
        return [*python, SITE, str(number), str(STEP_S / self.cell.speed_up), str(self.cell.params)]

    def _result(self, statuses: list[dict[str, Any]]) -> Result:
        home, numbers = self.run.home, range(len(self.speeds))
        export = load_file(self.run.export() / "model.safetensors")
        steps = steps_of_sites(export)[: len(numbers)]
        finals = [load_file(home / f"{number}.safetensors") for number in numbers]
        reports = [json.loads((home / f"{number}.json").read_text()) for number in numbers]
        trained = [report["num_steps"] for report in reports]
        parts = zip(steps, trained, strict=True)
        healths = [status["health"] for status in statuses]
        unhealthy = [h["why"] for h in healths if h["state"] in ("degraded", "stopped")]
        return Result(
            shares=[round(own / sum(steps) * sum(trained) / taken, 3) for own, taken in parts],
            have_final_model=all(own[key].equal(export[key]) for own in finals for key in export),
            num_rounds=min(fragment["version"] for fragment in statuses[-1]["fragments"]),
            sync_interval_why=statuses[len(statuses) // 2]["sync_interval_why"],
            first_step_s=round(max(report["wait_s"] for report in reports), 1),
            early_steps=min(site["step"] for site in statuses[0]["learners"].values()),
            healthy_share=round(1 - len(unhealthy) / len(healths), 2),
            complaints=list(dict.fromkeys(unhealthy))[:3],
        )


def play(name: str, place: str, root: Path) -> tuple[str, Result]:
    label = f"{name}-{place}"
    (root / label).mkdir()
    with ExitStack() as stack:
        run = LinkedRun(root / label, stack, CELLS[name].in_bucket)
        result = Twin(CELLS[name], place == "near", run).play()
    print(label, json.dumps(asdict(result)), flush=True)
    return label, result


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cells", nargs="+", choices=list(CELLS), default=list(CELLS))
    parser.add_argument("--first-site", nargs="+", choices=PLACES, default=PLACES)
    parser.add_argument("--jobs", type=int, default=1, help="how many runs at once")
    parser.add_argument("--keep", type=Path, help="an empty folder for the runs and their logs")
    asked = parser.parse_args()
    report = {"machine": machine(), "jobs": asked.jobs}
    with ExitStack() as stack:
        root = Path(asked.keep or stack.enter_context(tempfile.TemporaryDirectory())).resolve()
        if any(CELLS[name].in_bucket for name in asked.cells):
            stack.enter_context(s3_server(root / "s3"))
        pool = stack.enter_context(ThreadPoolExecutor(asked.jobs))
        cases = [(name, place) for place in asked.first_site for name in asked.cells]
        runs = [pool.submit(play, name, place, root) for name, place in cases]
        results = dict(run.result() for run in runs)
    if len(results) == len(CELLS) * len(PLACES):
        cells = {label: asdict(result) for label, result in results.items()}
        write_results("twin", processor(), report | {"cells": cells})
    return 0 if all(result.is_good for result in results.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
