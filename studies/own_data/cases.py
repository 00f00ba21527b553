"""Sites with their own data, of which the last is special."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Literal

import torch
from torch import Tensor

import atoll
from atoll.simulator.training.run import Simulation
from own_data.tasks import NUM_PARTS, Problem

Case = Literal["equal", "slow", "batch", "late", "away", "later"]
SLOWER, LARGER = 6, 8


@dataclass(frozen=True, slots=True)
class Cell:
    """A problem, how its data is split, and what is special about the last site."""

    task: str
    num_sites: int
    is_iid: bool
    case: Case

    def __str__(self) -> str:
        return f"{self.task}, {self.num_sites}, {'IID' if self.is_iid else 'non-IID'}"

    def rows(self, problem: Problem, site: int) -> Tensor:
        """A site's examples: a random shard, or some of the parts."""
        if self.is_iid:
            order = torch.randperm(len(problem.parts), generator=torch.Generator().manual_seed(0))
            return order[site :: self.num_sites]
        return (problem.parts * self.num_sites // NUM_PARTS == site).nonzero()[:, 0]

    def sites(self, problem: Problem) -> list[atoll.SimulatedSite]:
        """A step takes a second."""
        M, alone_s = self.num_sites, problem.budget_steps
        *others, last = (atoll.SimulatedSite(1.0, rows=self.rows(problem, m)) for m in range(M))
        special: dict[Case, dict[str, Any]] = {
            "equal": {},
            "slow": {"step_s": SLOWER},
            "batch": {"batch_size": LARGER * problem.batch_size, "step_s": 1 / LARGER},
            "late": {"joins_at_s": alone_s / 2 / (M - 1)},  # the others have done half of the run
            "later": {"joins_at_s": 1.1 * alone_s / (M - 1)},  # they could have done all of it
            "away": {"failures": [atoll.Failure("killed", alone_s / M / 3, alone_s / M / 3)]},
        }
        return [*others, replace(last, **special[self.case])]

    def run(self, problem: Problem, seed: int, **settings: Any) -> Simulation:
        """With loops that tell the run nothing about their data."""
        task, sites = problem.task(loop="endless"), self.sites(problem)
        return atoll.simulate(task, sites, settings=settings, seed=seed, num_scores=1)
