"""Does a config give the model that it gives on one machine? Prints the table in the docs.

    python studies/same_config/study.py            do the runs that are missing, and print them
    python studies/same_config/study.py --table    only print the table

The training and the merges are real, and Atoll's own cores decide what happens, in simulated time:
a step takes a second, and sending a fragment 0.4 s. Results are added to
`results/same_config.jsonl` as they come, so several processes can work with different `--only`.
All runs take about five hours on one core, and up to 16 GB. They need the extra `hf`, and Debian's
`wordnet-base`.
"""

from __future__ import annotations

import argparse
import gc
import json
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from statistics import fmean
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import numpy as np
import torch

from atoll.simulator.network import Link
from own_data.sites import Cell, Sites, alone
from same_config.tasks import TASKS

RESULTS = Path(__file__).resolve().parents[1] / "results" / "same_config.jsonl"
LONG_ROUNDS: dict[str, Any] = {
    "link": Link(delay_s=0.05, bulk_s=10.0),
    "protocol": {"H": 96, "first_H": "H"},
}
"""A fragment is merged every 96 steps, and takes 20 from its cut to its install."""
Result = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Config:
    """A row of the table."""

    task: str
    rate: float
    steps: int
    sites: tuple[int, ...] = (2, 4, 8)
    num_seeds: int = 2
    has_long_rounds: bool = False
    is_forced: bool = False
    """Atoll leaves this training alone. The study checks what the factor would do."""

    def __str__(self) -> str:
        rate = f"{self.rate:.1e}".replace(".0e", "e").replace("e-0", "e-")
        return f"{self.task}, {rate}, {self.steps} steps" + ", long rounds" * self.has_long_rounds


LORA, ENCODER = "distilgpt2, LoRA", "MiniLM classifier"
CONFIGS = (
    # Customary rates.
    Config(LORA, 2e-4, 120),
    Config(ENCODER, 5e-5, 200),
    Config("SmolLM2-135M", 2e-5, 100, sites=(2, 4)),
    # Three times those, and more.
    Config(LORA, 6e-4, 120, sites=(4, 8), num_seeds=1),
    Config(LORA, 2e-3, 120, sites=(8,), num_seeds=1),
    Config(ENCODER, 1.5e-4, 200, sites=(4, 8), num_seeds=1),
    Config(ENCODER, 3e-4, 200, sites=(8,), num_seeds=1),
    Config("roberta-base classifier", 6e-5, 120, sites=(4, 8), num_seeds=1),
    Config("SmolLM2-135M", 6e-5, 100, sites=(4,), num_seeds=1),
    # Long rounds, and very short runs.
    Config(ENCODER, 1.5e-4, 800, sites=(8,), num_seeds=1, has_long_rounds=True),
    Config(LORA, 2e-4, 32, sites=(4,), num_seeds=1),
    # Other optimizers, and a new model.
    Config(f"{ENCODER}, SGD", 1e-2, 200, sites=(4,), num_seeds=1),
    Config(f"{ENCODER}, Muon", 5e-5, 200, sites=(4,), num_seeds=1),
    Config(f"{ENCODER}, Muon", 1.5e-4, 200, sites=(4,), num_seeds=1),
    Config("new tiny model", 3e-3, 800, is_forced=True),
)


@dataclass(frozen=True, slots=True)
class Run:
    """One machine if `num_sites` is 1. It takes `steps`, which may be fewer than the config's."""

    config: Config
    seed: int
    num_sites: int
    steps: int
    is_scaled: bool = False

    def __str__(self) -> str:
        how = f"{self.num_sites} sites, {'scaled' if self.is_scaled else 'unscaled'}"
        alone = f"one machine for {self.steps}"
        return f"{self.config}: {alone if self.num_sites == 1 else how}, seed {self.seed}"


def on_one_machine(config: Config, seed: int) -> list[Run]:
    """No training, and the config at a quarter, half and all of its length."""
    lengths = (0, config.steps // 4, config.steps // 2, config.steps)
    return [Run(config, seed, 1, steps) for steps in lengths]


def planned() -> Iterator[Run]:
    """Every run. All first seeds come first."""
    for seed in range(max(config.num_seeds for config in CONFIGS)):
        for config in CONFIGS:
            if seed >= config.num_seeds:
                continue
            yield from on_one_machine(config, seed)
            for num_sites in config.sites:
                yield Run(config, seed, num_sites, config.steps, is_scaled=True)
                yield Run(config, seed, num_sites, config.steps)


@lru_cache(maxsize=1)
def task_named(name: str) -> Any:
    return TASKS[name]()


def result_of(run: Run) -> Result:
    """Do one run."""
    config, task = run.config, task_named(run.config.task)
    task.rate_peak, task.budget_steps = config.rate, config.steps
    if run.num_sites == 1:
        return {"score": alone(task, torch.arange(len(task.parts)), run.steps, run.seed)}
    factor = 0.7 * run.num_sites if config.is_forced else "auto"
    settings = {"rate_factor": factor if run.is_scaled else 1.0}
    rounds = LONG_ROUNDS if config.has_long_rounds else {}
    sites = Sites(
        task, Cell(task.name, run.num_sites, True, "equal"), run.seed, run=settings, **rounds
    )
    return {
        "score": sites.run(),
        "seconds": round(sites.world.clock.now_s),
        "steps": sum(sites.steps.values()),
        "last_factor": sites.world.syncer.core.state.rate_factor,
    }


def stored() -> dict[str, Result]:
    """The results so far, by the run's name."""
    lines = RESULTS.read_text().splitlines() if RESULTS.exists() else []
    return {result["run"]: result for result in map(json.loads, lines)}


def table() -> str:
    """Each cell has the share of one machine's gain without and with scaling, for each seed. Then
    comes the scaled run's time, as a share of what one machine needs for the same score.
    """
    results = stored()

    def kept(run: Run) -> float | None:
        first, *_, last = on_one_machine(run.config, run.seed)
        if not all(str(each) in results for each in (first, last, run)):
            return None
        before, goal, score = (results[str(each)]["score"] for each in (first, last, run))
        return float((score - before) / (goal - before))

    def time_share(run: Run) -> float:
        """One machine's time is interpolated, and is never more than the config's."""
        alone = [each for each in on_one_machine(run.config, run.seed) if kept(each) is not None]
        best_so_far = np.maximum.accumulate([kept(each) or 0.0 for each in alone])
        steps = np.interp(kept(run) or 0.0, best_so_far, [each.steps for each in alone])
        return float(results[str(run)]["seconds"] / steps)

    def percents(runs: list[Run]) -> str:
        return ", ".join(f"{100 * each:.0f}" for each in map(kept, runs) if each is not None)

    def cell(config: Config, num_sites: int) -> str:
        unscaled = [Run(config, seed, num_sites, config.steps) for seed in range(config.num_seeds)]
        scaled = [replace(run, is_scaled=True) for run in unscaled]
        usual, other = (unscaled, scaled) if config.is_forced else (scaled, unscaled)
        if not percents(usual):
            return ""
        time = fmean(time_share(run) for run in usual if kept(run) is not None)
        text = f"**{percents(usual)}%** in {time:.2f}"
        if not percents(other):
            return text
        if config.is_forced:
            return f"{text} ({percents(other)}% if scaled)"
        return f"{percents(other)} → {text}"

    lines = [["model, rate, length", "2 sites", "4 sites", "8 sites"], ["---"] * 4]
    for config in CONFIGS:
        cells = [cell(config, num_sites) for num_sites in (2, 4, 8)]
        if any(cells):
            lines.append([str(config), *cells])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--table", action="store_true", help="only print the stored results")
    parser.add_argument("--only", default="", help="a pattern for runs, such as 'LoRA.*4 sites'")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    for run in () if arguments.table else planned():
        if re.search(arguments.only, str(run)) and str(run) not in stored():
            line = json.dumps({"run": str(run)} | result_of(run))
            print(line, flush=True)
            with RESULTS.open("a") as file:
                file.write(line + "\n")
            gc.collect()  # a simulated world refers to itself, and holds gigabytes
    print(table())


if __name__ == "__main__":
    main()
