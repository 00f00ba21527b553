"""Shared by the storms: their runs, how busy the machine was, and the results."""

from __future__ import annotations

import argparse
import importlib.util
import multiprocessing
import os
import shutil
import tempfile
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from _common import machine, processor, write_results
from _costs import Costs, costs_of
from _growth import Growth
from _picture import draw
from _syncer import busy_cores_s

from atoll.cli.display import show_run
from atoll.demo.chaos.campaign import Campaign
from atoll.demo.chaos.fault_file import FaultFile, StormSettings, faults_of, read_fault_file
from atoll.demo.file import DemoFile, read_demo_file

ROOT = Path(__file__).resolve().parents[1]
BUSY = 0.60
"""If more of all cores is in use, the results mostly show that the machine is too slow."""
STORMS = ROOT / "configs" / "storms"
PICTURES = ROOT / "docs" / "pictures"
WITHOUT = "without_faults"


def options(what: str, minutes: float) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=what)
    parser.add_argument("--minutes", type=float, default=minutes, help="how long each run lasts")
    parser.add_argument("--dir", type=Path, help="keep the run folders here")
    parser.add_argument("--no-picture", action="store_true", help="leave docs/pictures as it is")
    return parser.parse_args()


class Busy:
    """Measures how much of all cores is in use during the storm."""

    def __init__(self) -> None:
        self._first = self._last = (0.0, 0.0)

    def poll(self, campaign: Campaign) -> None:
        now = (campaign.now_s, busy_cores_s())
        timeline = campaign.timeline
        if timeline.has_begun and campaign.now_s - timeline.begun_s <= timeline.length_s:
            self._last = now
            if not self._first[0]:
                self._first = now

    def share(self, cores: int) -> float:
        seconds = self._last[0] - self._first[0]
        return round((self._last[1] - self._first[1]) / max(1e-9, seconds * cores), 3)


@dataclass(frozen=True)
class Ran:
    """The results of a campaign: costs, the share of all cores in use, and growth."""

    costs: Costs
    busy: float
    growth: dict[str, Any]


class Storms:
    """Runs storms in one folder. Without --dir, that is a temporary one."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._kept = arguments.dir is not None
        self.folder = Path(arguments.dir or tempfile.mkdtemp(prefix="atoll-storm-"))
        self.busy: dict[str, float] = {}
        self.good: dict[str, bool] = {}
        self.growth: dict[str, dict[str, Any]] = {}

    def run(self, name: str, file: FaultFile, run: DemoFile, without: float | None = None) -> Costs:
        """Run one campaign. The one with the name `WITHOUT` has no faults."""
        return self._keep(name, campaign_of(self._folder_of(name), file, run, without))

    def run_at_once(self, storms: Mapping[str, FaultFile], run: DemoFile) -> dict[str, Costs]:
        """Run several campaigns at the same time, each with its own log."""
        context = multiprocessing.get_context("spawn")
        with ProcessPoolExecutor(len(storms), mp_context=context) as pool:
            futures = {
                name: pool.submit(_logged_campaign, self._folder_of(name), file, run)
                for name, file in storms.items()
            }
            return {name: self._keep(name, each.result()) for name, each in futures.items()}

    def _keep(self, name: str, ran: Ran) -> Costs:
        self.busy[name], self.good[name] = ran.busy, ran.costs.is_good
        self.growth[name] = ran.growth
        return ran.costs

    @property
    def at_ease(self) -> bool:
        """Whether the machine was never too busy."""
        return max(self.busy.values()) <= BUSY

    def _folder_of(self, name: str) -> Path:
        return self.folder / name

    def picture(self, name: str, to: str) -> None:
        drawn = self._folder_of(name) / "timeline.png"
        if drawn.exists():
            PICTURES.mkdir(parents=True, exist_ok=True)
            shutil.copy(drawn, PICTURES / to)

    def close(self) -> None:
        if not self._kept:
            shutil.rmtree(self.folder, ignore_errors=True)


def campaign_of(folder: Path, file: FaultFile, run: DemoFile, without: float | None = None) -> Ran:
    """Run a campaign, and measure it."""
    faults = [] if folder.name == WITHOUT else faults_of(file, run.names)
    busy, growth = Busy(), Growth()

    def poll(campaign: Campaign) -> None:
        busy.poll(campaign)
        growth.poll(campaign)

    campaign = Campaign(folder, run, faults, file.minutes, poll)
    show_run(campaign.run(), as_json=False)
    costs, found = costs_of(campaign, campaign.report())
    if importlib.util.find_spec("matplotlib") is not None:
        draw(campaign, costs, found, folder / "timeline.png", without)
    return Ran(costs, busy.share(machine()["cores"]), growth.report())


def _logged_campaign(folder: Path, file: FaultFile, run: DemoFile) -> Ran:
    log = folder.with_suffix(".log")
    log.parent.mkdir(parents=True, exist_ok=True)
    print(f"{folder.name}: running, see {log}", flush=True)
    with log.open("w") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    return campaign_of(folder, file, run)


def read_storm(name: str, minutes: float) -> tuple[FaultFile, DemoFile]:
    """Read a fault file from `configs/storms`, with its run file, and change its length."""
    file = replace(read_fault_file(STORMS / name), minutes=minutes)
    return file, read_demo_file(STORMS / file.run)


def only(file: FaultFile, mix: dict[str, float]) -> FaultFile:
    """The same storm with other kinds of faults."""
    storm = file.storm or StormSettings()
    return replace(file, storm=replace(storm, mix=mix))


def write(name: str, report: dict[str, Any]) -> None:
    write_results(name, processor().split("@")[0], {"machine": machine(), **report})
