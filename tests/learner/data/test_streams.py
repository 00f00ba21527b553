"""Which rows of a stream a site reads."""

from __future__ import annotations

import pickle
from collections.abc import Iterator

import torch
from torch.utils.data import DataLoader, IterableDataset

from atoll.jobs.shared_stream import divide_stream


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
