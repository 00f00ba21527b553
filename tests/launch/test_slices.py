"""Which batches of an unknown loop are sliced, and which rows of a stream a site reads."""

from __future__ import annotations

import pickle
from collections import Counter
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from atoll.core.job import BatchSlice
from atoll.guess.loop import training_draws
from atoll.jobs import slices
from atoll.jobs.shared_stream import divide_stream
from atoll.protocol import site

ROWS: Any = range(66)


@pytest.fixture(autouse=True)
def _under_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(site.NAME, "ann")
    monkeypatch.setenv(site.EVENTS, "events")
    monkeypatch.setattr(slices, "_may_slice", True)
    monkeypatch.setattr(slices, "_slicers", [])


def read(loader: DataLoader[Any]) -> Iterator[Any]:
    with slices.watched(loader):
        return iter(loader)


def joined(model: nn.Module, part: BatchSlice) -> slices.Slicer:
    """As after the first step, and the one that is timed."""
    draws = training_draws()
    assert draws is not None
    learner: Any = SimpleNamespace(is_closed=False, batch_slice=part)
    slicer = slices.Slicer(learner, model, draws.loader, 2)
    slicer.stepped()
    slicer.stepped()
    return slicer


def test_two_sites_read_each_row_once_in_every_later_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    epochs = []
    for seed, part in enumerate((BatchSlice(0, 0.75), BatchSlice(0.75, 1))):
        torch.manual_seed(seed)
        monkeypatch.setattr(slices, "_num_shuffled", Counter())
        loader = DataLoader(ROWS, 8, shuffle=True)
        first_epoch = read(loader)
        next(first_epoch)
        joined(nn.Linear(1, 1), part)
        assert len(list(first_epoch)) == 8
        epochs.append([batch.tolist() for batch in read(loader)])
    assert [len(batch) for batch in epochs[0]] == [6] * 8 + [2]
    counts = Counter(row for epoch in epochs for batch in epoch for row in batch)
    assert counts.keys() == {*ROWS} and counts.total() == 66 + 2, "only the short batch is repeated"


def test_evaluations_are_never_sliced() -> None:
    model, training = nn.Linear(1, 1), DataLoader(ROWS, 8, shuffle=True)
    held_out: DataLoader[Any] = DataLoader(range(1, 67), 8)
    before = read(held_out)
    list(before)
    epoch = read(training)
    next(epoch)
    joined(model, BatchSlice(0, 0.5))
    assert len(next(read(DataLoader(ROWS, 8, shuffle=True)))) == 4, "a new loader for each epoch"
    assert len(next(read(held_out))) == 8
    with torch.no_grad():
        assert len(next(read(training))) == 8
    model.eval()
    assert len(next(read(training))) == 8


def test_loop_with_two_loaders_or_none_has_no_training_loader() -> None:
    next(read(DataLoader(ROWS, 8)))  # a fixed batch for pictures, say
    assert training_draws() is None
    both = zip(read(DataLoader(ROWS, 8)), read(DataLoader(ROWS, 8)), strict=True)
    next(both)
    assert training_draws() is None
    other = read(DataLoader(range(30), 8))
    next(other)
    named = training_draws(num_rows=30)
    assert named is not None and len(named.loader.dataset) == 30
    with pytest.raises(LookupError, match="have 66 and 30 rows"):
        training_draws(num_rows=31)


@pytest.mark.parametrize("seed", [None, 7], ids=["the global seed", "a generator"])
def test_sites_that_get_no_slices_part_ways_within_their_first_epoch(
    monkeypatch: pytest.MonkeyPatch, seed: int | None
) -> None:
    orders = []
    for name in ("ann", "bob"):
        monkeypatch.setenv(site.NAME, name)
        monkeypatch.setattr(slices, "_may_slice", True)
        monkeypatch.setattr(slices, "_num_shuffled", Counter())
        generator = seed and torch.Generator().manual_seed(seed)
        loader = DataLoader(ROWS, 8, shuffle=True, generator=generator)
        epoch = read(loader)
        first = next(epoch)
        slices.shuffle_apart()
        orders.append([batch.tolist() for batch in (first, *epoch, *read(loader))])
    ann, bob = orders
    assert len(ann) == len(bob) == 18
    assert ann[0] == bob[0] and ann[1] != bob[1] and ann[9] != bob[9]


class Numbers(IterableDataset[int]):
    first = 0

    def __iter__(self) -> Iterator[int]:
        return iter(range(self.first, 12))


def test_sites_begin_with_different_rows_of_a_stream_and_lose_none() -> None:
    orders = []
    for seat in range(3):
        loader = DataLoader(Numbers(), 2)
        divide_stream(loader, 0, 2)  # an earlier training
        divide_stream(loader, seat, 3)
        orders.append(torch.cat(list(loader)).tolist())
    assert sorted(row for order in orders for row in order[:4]) == list(range(12))
    assert all(sorted(order) == list(range(12)) for order in orders)
    in_worker = pickle.loads(pickle.dumps(loader.dataset))
    in_worker.first = 9
    assert list(in_worker) == [11, 9, 10]
