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
share, or doesn't end with the exported model. The bucket needs `make setup-extras`.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

from _common import machine, processor, write_results
from _twin_site import NUMEL, steps_of_sites
from safetensors.torch import load_file
from scripts.s3_server import s3_server

from atoll.chaos.network import Links
from atoll.chaos.proxy import Shape
from atoll.control.access.addresses import Address
from atoll.control.access.invite import read_invite, write_invite
from atoll.run.run_folder import free_port, invite_at
from atoll.run.watcher import fetch_status

STEP_S = 2.0
LEAST_SHARE = 0.9
LIMIT_S = 1800.0
ATOLL = [sys.executable, "-m", "atoll"]
SITE = str(Path(__file__).with_name("_twin_site.py"))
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
    """For each site: at least ten rounds."""
    speed_up: float
    dip_steps: tuple[int, int] = (0, 0)
    """Between these steps, the links have a tenth of their speed."""
    num_ranks: int = 1
    """The last site's processes."""
    in_bucket: bool = False


THIN = ((100.0, 100.0),)
REGIONS = tuple((mbit_s, mbit_s) for mbit_s in (5e3, 4e3, 4e3, 3e3, 3e3, 2e3, 2e3))
CELLS = {
    "1b-100mbit": Cell(1e9, THIN, steps=400, speed_up=8),
    "8b-1gbit": Cell(8e9, ((1e3, 1e3),), steps=300, speed_up=5),
    "8b-100mbit": Cell(8e9, THIN, steps=2400, speed_up=20),
    "12b-eight-sites": Cell(12e9, REGIONS, steps=200, speed_up=2),
    "20-up-200-down": Cell(1e9, ((20.0, 200.0),), steps=1400, speed_up=15),
    "falls-to-a-tenth": Cell(1e9, THIN, steps=1000, speed_up=10, dip_steps=(150, 750)),
    "two-ranks": Cell(1e9, THIN, steps=300, speed_up=5, num_ranks=2),
    "bucket": Cell(1e9, THIN, steps=400, speed_up=5, in_bucket=True),
}


@dataclass(frozen=True)
class Result:
    """What the export holds, and what the status said meanwhile."""

    shares: list[float]
    """Each site's part of the export, 1 being an equal part."""
    have_final_model: bool
    num_rounds: int
    first_step_s: float
    """From having the model to the first step, at the slowest site and at full size."""
    healthy_share: float
    complaints: list[str]
    """The first few reasons why the run wasn't healthy."""

    @property
    def is_good(self) -> bool:
        return self.have_final_model and min(self.shares) >= LEAST_SHARE


class Twin:
    """One run. Everything that it starts ends with `stack`."""

    def __init__(self, cell: Cell, has_near: bool, home: Path, stack: ExitStack) -> None:
        self.cell, self.home, self._stack = cell, home, stack
        self.speeds = (NEAR if has_near else cell.links[-1], *cell.links)
        self.folder = home / "reef"

    def play(self) -> Result:
        cell, num_sites = self.cell, len(self.speeds)
        if cell.in_bucket:
            port = int(os.environ["AWS_ENDPOINT_URL"].rpartition(":")[2])
            where = ["--at", f"s3://runs/{self.home.name}"]
        else:
            port = free_port()
            where = ["--address", f"127.0.0.1:{port}"]
        size = ["--learners", str(num_sites), "--steps", str(cell.steps * num_sites)]
        self._atoll("init", str(self.folder), *size, *where)
        self._start("syncer", [sys.executable, "-c", SYNCER, "syncer", str(self.folder)], {})
        self._links = Links(port, num_sites)
        self._links.open()
        self._stack.callback(self._links.close)
        self._shape(1.0)
        sites = [self._start_site(number) for number in range(num_sites)]
        statuses = self._watch(sites)
        self._atoll("export", str(self.folder), "--out", str(self.home / "export"))
        return self._result(sites, statuses)

    def _shape(self, factor: float) -> None:
        scale = factor * self.cell.speed_up * NUMEL / self.cell.params
        for number, (up, down) in enumerate(self.speeds):
            self._links.shape([number], Shape(up * scale), Shape(down * scale))

    def _start_site(self, number: int) -> subprocess.Popen[bytes]:
        port, invite = self._links.ports[number], read_invite(self.folder / "run.invite")
        variables = {}
        if self.cell.in_bucket:
            variables["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{port}"
        else:
            invite = replace(invite, addresses=(Address("127.0.0.1", port),))
        write_invite(self.home / f"{number}.invite", invite)
        python = [sys.executable]
        if self.cell.num_ranks > 1 and number == len(self.speeds) - 1:
            ranks = [f"--nproc-per-node={self.cell.num_ranks}", f"--master-port={free_port()}"]
            python += ["-m", "torch.distributed.run", *ranks]
        words = [str(self.home), str(number), str(STEP_S / self.cell.speed_up)]
        return self._start(str(number), [*python, SITE, *words], variables)

    def _watch(self, sites: list[subprocess.Popen[bytes]]) -> list[dict[str, Any]]:
        """Wait for the sites to end. Returns the run's status at every second of its training."""
        statuses: list[dict[str, Any]] = []
        until_s = time.monotonic() + LIMIT_S
        while any(site.poll() is None for site in sites) and time.monotonic() < until_s:
            time.sleep(1.0)
            status = fetch_status(invite_at(self.folder))
            step = max((site["step"] for site in status.get("learners", {}).values()), default=0)
            if step and status["phase"] == "training":
                statuses.append(dict(status))
                first, last = self.cell.dip_steps
                self._shape(0.1 if first <= step < last else 1.0)
        return statuses

    def _result(
        self, sites: list[subprocess.Popen[bytes]], statuses: list[dict[str, Any]]
    ) -> Result:
        if any(site.poll() != 0 for site in sites):
            raise RuntimeError(f"a site has failed, or hasn't ended: see {self.home}")
        export = load_file(self.home / "export" / "model.safetensors")
        steps = steps_of_sites(export)[: len(sites)]
        finals = [load_file(self.home / f"{n}.safetensors") for n in range(len(sites))]
        waits_s = [float((self.home / f"{n}.wait").read_text()) for n in range(len(sites))]
        healths = [status["health"] for status in statuses]
        unhealthy = [h["why"] for h in healths if h["state"] in ("degraded", "stopped")]
        return Result(
            shares=[round(len(steps) * own / sum(steps), 3) for own in steps],
            have_final_model=all(own[key].equal(export[key]) for own in finals for key in export),
            num_rounds=min(fragment["version"] for fragment in statuses[-1]["fragments"]),
            first_step_s=round(max(waits_s) * self.cell.speed_up),
            healthy_share=round(1 - len(unhealthy) / len(healths), 2),
            complaints=list(dict.fromkeys(unhealthy))[:3],
        )

    def _start(
        self, name: str, command: list[str], variables: dict[str, str]
    ) -> subprocess.Popen[bytes]:
        environment = os.environ | {"OMP_NUM_THREADS": "1"} | variables
        with (self.home / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, env=environment)
        self._stack.enter_context(process)
        self._stack.callback(process.terminate)
        return process

    def _atoll(self, *words: str) -> None:
        subprocess.run([*ATOLL, *words], check=True, stdout=subprocess.DEVNULL)


def play(name: str, place: str, root: Path) -> tuple[str, Result]:
    label = f"{name}-{place}"
    (root / label).mkdir()
    with ExitStack() as stack:
        result = Twin(CELLS[name], place == "near", root / label, stack).play()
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
        root = asked.keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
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
