"""Keeps sites that read the same stream from training on the same rows.

Nobody can tell whether two streams are the same, so this only changes the order of the rows. A site
goes through its stream once for each of the run's M sites, and takes every M-th row. With three:

    seat 0    0 3 6 ...   1 4 7 ...   2 5 8 ...
    seat 1    1 4 7 ...   2 5 8 ...   0 3 6 ...

So a site with a stream of its own, or a lone survivor, still gets every row. The price is that it
reads M rows for each one that it trains on.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from atoll.jobs.loaders import inner_loader


class OwnRowsFirst(IterableDataset[Any]):
    """A stream in this site's order. Its attributes, such as `set_epoch`, are the stream's."""

    def __init__(self, stream: Any, seat: int, num_seats: int) -> None:
        vars(self).update(_stream=stream, _seat=seat, _num_seats=num_seats)

    def __iter__(self) -> Iterator[Any]:
        for turn in range(self._num_seats):
            first = (self._seat + turn) % self._num_seats
            yield from islice(self._stream, first, None, self._num_seats)

    def __len__(self) -> int:
        return len(self._stream)  # raises TypeError if it has none, which is how callers find out

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name == "_stream":  # as while it is unpickled in a worker
            raise AttributeError(name)
        return getattr(self._stream, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._stream, name, value)  # a `worker_init_fn` may choose the worker's part so


def divide_stream(loader: DataLoader[Any], seat: int, num_seats: int) -> None:
    """Make a loader read its stream in this site's order."""
    if num_seats == 1:
        return
    owner = inner_loader(loader)
    if type(owner.dataset).__name__ == "IterableDatasetShard":  # it deals rows to the processes
        owner = owner.dataset
    stream = owner.dataset
    if isinstance(stream, OwnRowsFirst):  # from an earlier training
        stream = vars(stream)["_stream"]
    vars(owner)["dataset"] = OwnRowsFirst(stream, seat, num_seats)  # DataLoader forbids assigning
