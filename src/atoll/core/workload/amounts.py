"""The amounts in which a run's training is counted. `ledger.count` fills them in.

There are three, usually in samples:

    due       the run's length, as one machine would train it (`length.py`)
    merged    the work that is in the model
    trained   the merged work, plus the work that is expected to be merged

A `Count` has them for the whole run, and for each dataset that has a due amount of its own. The
*pool* is the rest of the length, which any site may train. A surplus on one dataset goes to the
pool, and doesn't make up for another dataset. With 3 epochs over 800 and 400 samples, the pool is
empty:

                  due     merged   trained
    a's dataset   2,400   2,300    2,400     a stops, and waits for the run
    b's dataset   1,200     500      560
    the run       3,600   2,800    2,960     78% is in the model

Work is counted by *seat*: a site's number in the run, which a replacement site inherits.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from atoll.core.workload import loops
from atoll.core.workload.state import WorkloadState

ROUNDING = 1e-6
"""The tolerance for rounding errors in sums of work."""
LengthKind = Literal["known", "estimated", "unknown"]


@dataclass(frozen=True, slots=True)
class Amounts:
    """The due, merged and trained work of a dataset or the whole run, in the length's unit."""

    due: float
    merged: float
    trained: float
    seats: tuple[int, ...] = ()
    """The numbers of the seats whose work is added up here. Empty means all seats."""

    @property
    def is_trained(self) -> bool:
        """Whether all that is due has been trained."""
        return self.trained + ROUNDING >= self.due


@dataclass(frozen=True, slots=True)
class Count:
    """The amounts of the whole run, and of each dataset that is counted separately."""

    whole: Amounts
    """The total of all sites' work, including any surplus."""
    datasets: tuple[Amounts, ...] = ()
    unseen: tuple[str, ...] = ()
    """The sites with data of their own that are expected, but have never joined."""
    unseen_due: float = 0.0
    """An estimate of how much the `unseen` sites' data will add to the length."""
    length: LengthKind = "known"
    """How certain the run's length is."""

    @property
    def merged(self) -> float:
        """How much of the length is in the model. One dataset doesn't make up for another."""
        return self._without_surplus(self.whole.merged, (each.merged for each in self.datasets))

    @property
    def trained(self) -> float:
        """How much of the length is in the model, or is expected to be merged."""
        return self._without_surplus(self.whole.trained, (each.trained for each in self.datasets))

    @property
    def is_trained(self) -> bool:
        """Whether no site has anything left to do."""
        are_datasets_trained = all(dataset.is_trained for dataset in self.datasets)
        return self.is_pool_trained and are_datasets_trained and not self.unseen

    @property
    def is_pool_trained(self) -> bool:
        """Whether the part of the length that any site may train is trained."""
        if self.whole.due <= 0:  # the run has no length yet
            return False
        if self.datasets and self._pool_due < 1:  # the pool is only a rounding error
            return True
        on_datasets = self._done_on_datasets(each.trained for each in self.datasets)
        return self.whole.trained - on_datasets + ROUNDING >= self._pool_due

    @property
    def _pool_due(self) -> float:
        """The part of the length that belongs to no dataset. All of it, if none is counted."""
        return max(0.0, self.whole.due - math.fsum(each.due for each in self.datasets))

    def _done_on_datasets(self, by_dataset: Iterable[float]) -> float:
        """The sum of the datasets' work, with each capped at what is due of that dataset."""
        return math.fsum(map(min, by_dataset, (each.due for each in self.datasets)))

    def _without_surplus(self, total: float, by_dataset: Iterable[float]) -> float:
        """How much of the `total` work was due. Work beyond a dataset's due goes to the pool, and
        work beyond the pool is left out.

        If two datasets are due 100 each and the pool 20, then work of 150 and 60 gives 180.
        """
        on_datasets = self._done_on_datasets(by_dataset)
        return on_datasets + max(0.0, min(total - on_datasets, self._pool_due))


def amounts_of_seats(state: WorkloadState, due: float, numbers: tuple[int, ...]) -> Amounts:
    """The amounts of the seats with these numbers, added up."""
    merged = math.fsum(state.seats.taken[number].merged_work for number in numbers)
    trained = math.fsum(loops.seat_work_done(state, number) for number in numbers)
    return Amounts(due, merged, trained, numbers)


def is_seat_wanted(state: WorkloadState, number: int, unseen: tuple[str, ...]) -> bool:
    """Whether a seat's data is still due. It isn't once the user has removed the seat's site,
    unless a site that has yet to join may bring the same data.
    """
    return bool(unseen or state.seats.taken[number].site)
