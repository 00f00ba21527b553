"""A trainer's own DataLoader reads leases, with a real syncer."""

from __future__ import annotations

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, repeat
from pathlib import Path
from threading import Barrier
from typing import Any

import pytest
import torch
from torch.utils import data
from torch.utils.data import DataLoader

import atoll
from atoll.core.plans import SitePlan
from atoll.integrations.shared_rows import divide_rows, restore_sampler, step_rows_of
from learner.test_learner import SOON, tiny
from syncer.client import operators_invite, serving, settings_of

ROWS: Any = list(range(400))


@pytest.mark.slow
def test_sites_of_different_speeds_read_different_rows(tmp_path: Path) -> None:
    """By themselves, they would read about 45 rows twice."""
    both = Barrier(2, timeout=60)

    def train(name: str, num_steps: int) -> list[int]:
        loader, seen = DataLoader(ROWS, 4, shuffle=True), []
        plan = SitePlan(100, 1.0, len(ROWS), "rows", step_rows=step_rows_of(loader, 1))
        with atoll.join(tiny(), invite=invite, name=name, options=SOON, plan=plan) as learner:
            assert divide_rows(loader, learner, batches_per_step=4)
            both.wait()
            for _, batch in zip(range(num_steps), chain(*repeat(loader, 2)), strict=False):
                seen += batch.tolist()
                time.sleep(1 / num_steps)
                learner.step(tokens=4)
            repeated.append(learner.repeated_items)  # only if the machine is very busy
            both.wait()  # a site that leaves gives back what isn't merged
        restore_sampler(loader)
        assert sorted(torch.cat([*loader]).tolist()) == ROWS
        return seen

    repeated: list[int] = []
    with serving(tmp_path, settings_of(M=2), new=True) as service, ThreadPoolExecutor() as pool:
        invite = operators_invite(service.address.port)
        counts = Counter(chain(*pool.map(train, ("ann", "bob"), (45, 25))))
    assert counts.total() == 280
    assert counts.total() - len(counts) <= sum(repeated) < 140


@pytest.mark.parametrize(
    ("options", "step_rows"),
    [
        ({"shuffle": True}, 8),
        ({"sampler": data.DistributedSampler(ROWS, 2, 0)}, 16),
        ({}, 0),
        ({"sampler": data.DistributedSampler(ROWS, 2, 0, shuffle=False)}, 0),
        ({"sampler": data.RandomSampler(ROWS, replacement=True)}, 0),
        ({"sampler": data.RandomSampler(ROWS, num_samples=100)}, 0),
        ({"sampler": data.WeightedRandomSampler([1.0] * 400, 400)}, 0),
    ],
)
def test_only_a_plain_shuffle_is_replaced(options: dict[str, Any], step_rows: int) -> None:
    assert step_rows_of(DataLoader(ROWS, 4, **options), batches_per_step=2) == step_rows
