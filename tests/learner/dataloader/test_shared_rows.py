"""A trainer's own DataLoader reads leases, with a real syncer."""

from __future__ import annotations

import multiprocessing
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from threading import Barrier
from typing import Any

import pytest
import torch
from torch.utils import data
from torch.utils.data import DataLoader

import atoll
from learner.test_learner import SOON, tiny
from syncer.client import operators_invite, serving, settings_of

ROWS: Any = list(range(400))


def train(invite: Any, both: Barrier, name: str, num_steps: int) -> list[int]:
    """The rows that a site has read."""
    loader, seen = DataLoader(ROWS, 4, shuffle=True), []
    site = atoll.Site(invite, name, SOON)
    site.assign(atoll.Job(atoll.data_of(loader), epochs=1))
    with site.join(tiny()) as learner:
        site.share(loader)
        both.wait()
        for _, batch in zip(range(num_steps), chain(*repeat(loader, 2)), strict=False):
            seen += batch.tolist()
            time.sleep(1 / num_steps)
            learner.step(tokens=4)
        both.wait()  # a site that leaves gives back what isn't merged
    assert sorted(torch.cat([*loader]).tolist()) == ROWS
    return seen


@pytest.mark.slow
def test_sites_of_different_speeds_read_different_rows(tmp_path: Path) -> None:
    """By themselves, they would read about 45 rows twice. A process only deals for one site."""
    processes = multiprocessing.get_context("spawn")
    with (
        serving(tmp_path, settings_of(M=2), new=True) as service,
        processes.Manager() as manager,
        ProcessPoolExecutor(2, processes) as pool,
    ):
        invite, both = operators_invite(service.address.port), manager.Barrier(2, timeout=120)
        results = pool.map(partial(train, invite, both), ("ann", "bob"), (45, 25))
        counts = Counter(chain(*results))
    assert counts.total() == len(counts) == 280


@pytest.mark.slow
def test_trainer_that_reads_another_loader_is_stopped(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(M=2), new=True) as service:
        site = atoll.Site(operators_invite(service.address.port), "ann", SOON)
        loader = DataLoader(ROWS, 4, shuffle=True)
        site.assign(atoll.Job(atoll.data_of(loader), epochs=1))
        with site.join(tiny()), pytest.raises(atoll.JoinError, match="doesn't read the loader"):  # noqa: PT012
            site.share(loader)
            site.begin_batch(next(iter(DataLoader(ROWS, 4))))
            site.step()


class OpenedInWorker(data.Dataset[int]):
    def __len__(self) -> int:
        return len(ROWS)

    def __getitem__(self, index: int) -> int:
        assert data.get_worker_info() is not None
        return index


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork")
def test_only_a_worker_reads_rows_for_the_digest(monkeypatch: pytest.MonkeyPatch) -> None:
    """axolotl replaces torch's fetcher by one that only takes lists of indices."""
    monkeypatch.setattr("torch.utils.data._utils.fetch._MapDatasetFetcher", None)
    loader = DataLoader(OpenedInWorker(), 4, num_workers=1, multiprocessing_context="fork")
    assert atoll.data_of(loader) == atoll.data_of(DataLoader(ROWS, 4))
