"""Counts how much of the training that the user asked for is in the model.

`progress.py` uses the count to stop the sites, and `verdict.py` to decide whether the run is
complete. Nothing here changes the state. There are three amounts, usually in samples:

    due       the run's length, as one machine would train it (`length.py`)
    merged    the work that is in the model
    trained   the merged work, plus the work that is expected to be merged

`count` first picks one of four modes, by the run's data and length (`_mode_of`):

    mode            when                                       each dataset is due
    total           the usual case: the same or similar data   nothing: only the total counts
    total_epochs    epochs over own datasets, declared IID     nothing, but all sites must join
    by_epochs       epochs over the sites' own datasets        its epochs
    by_share        non-IID data, with set shares or steps     its share of the length (`shares.py`)

The *pool* is the part of the length that isn't due from a particular dataset, so that any site may
train it. A surplus on one dataset goes to the pool, and doesn't make up for another dataset. By
epochs, with 3 epochs over 800 and 400 samples, the pool is empty:

                  due     merged   trained
    a's dataset   2,400   2,300    2,400     a stops, and waits for the run
    b's dataset   1,200     500      560
    the run       3,600   2,800    2,960     78% is in the model

Work is counted by *seat*: a site's number in the run, which a replacement site inherits. Runs of
*plain loops*, scripts that run to their own end, are counted by `_count_loops` instead.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.workload import arrivals, loops, shares
from atoll.core.workload.seats import Seat
from atoll.core.workload.state import WorkloadState
from atoll.core.workload.tolerance import ENOUGH

ROUNDING = 1e-6
"""The tolerance for rounding errors in sums of work."""
LengthKind = Literal["known", "estimated", "unknown"]
CountingMode = Literal["total", "total_epochs", "by_epochs", "by_share"]


@dataclass(frozen=True, slots=True)
class Amounts:
    """The due, merged and trained work of a dataset or the whole run, in the length's unit."""

    due: float
    merged: float
    trained: float
    seats: tuple[int, ...] = ()
    """The numbers of the seats whose work is added up here. Empty means all seats."""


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
        return self.is_pool_trained and all(map(is_trained, self.datasets)) and not self.unseen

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


def is_trained(dataset: Amounts) -> bool:
    """Whether all that is due of this dataset has been trained."""
    return dataset.trained + ROUNDING >= dataset.due


def count(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> Count:
    """The due, merged and trained work of the run as it is now."""
    if kind := loops.kind_of(state, run):
        return _count_loops(state, settings, run, kind)
    length, mode = state.length, _mode_of(state, run)
    whole = Amounts(
        due=length.total(run), merged=state.view.merged_length, trained=state.trained_work
    )
    if mode == "total":
        return Count(whole, length="known" if whole.due else "unknown")

    unseen = tuple(arrivals.never_joined(state, settings.M))
    datasets: tuple[Amounts, ...] = ()
    if mode == "by_share":
        datasets = _datasets_by_share(state, settings, run, unseen)
    elif mode == "by_epochs":
        keys = {number: length.key_of(seat.plan) for number, seat in state.seats.taken.items()}
        datasets = _count_datasets(state, length.due_by_dataset(run), keys, unseen)
    if not (unseen and _is_length_in_epochs(state, run)):
        return Count(whole, datasets, unseen)
    # Each site that has yet to join will add its epochs. Assume that its dataset is average.
    unseen_due = len(unseen) * length.work_in_configs / len(length.work_by_dataset)
    return Count(whole, datasets, unseen, unseen_due, length="estimated")


def _mode_of(state: WorkloadState, run: RunSettings) -> CountingMode:
    """How a run is counted, unless it has plain loops. See the table at the top of this file."""
    is_in_epochs = _is_length_in_epochs(state, run)
    if run.distribution == "non-iid":
        return "by_epochs" if is_in_epochs and not run.shares else "by_share"
    # The user declares own datasets with a setting, or with commands that name different data.
    is_declared = run.data_rule == "own" or (run.data_rule == "auto" and state.lists_own_data)
    has_own_datasets = is_declared or state.length.has_several_datasets
    if not (is_in_epochs and has_own_datasets):
        return "total"
    return "total_epochs" if run.distribution == "iid" else "by_epochs"


def _is_length_in_epochs(state: WorkloadState, run: RunSettings) -> bool:
    """Whether the configs count epochs, and the run file doesn't override their length."""
    return bool(state.length.work_by_dataset) and not run.budget


def _datasets_by_share(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, unseen: tuple[str, ...]
) -> tuple[Amounts, ...]:
    """The amounts of each dataset, if each is due its share of the length."""
    # What was added to the length for late data stays in the pool.
    asked = state.length.total(run) - state.length.extra_work
    dues = {key: asked * share for key, share in shares.shares_of(state, settings, run).items()}
    keys = {
        number: shares.data_key(seat.site, state.sites[seat.site], run)
        for number, seat in state.seats.taken.items()
        if seat.site in state.sites
    }
    return _count_datasets(state, dues, keys, unseen)


def _count_datasets(
    state: WorkloadState,
    due_by_key: Mapping[str, float],
    key_by_seat: Mapping[int, str],
    unseen: tuple[str, ...],
) -> tuple[Amounts, ...]:
    """The amounts of each dataset that is still wanted. A key identifies a dataset."""
    datasets = []
    for key, due in due_by_key.items():
        numbers = tuple(number for number in sorted(key_by_seat) if key_by_seat[number] == key)
        if any(_is_wanted(state, number, unseen) for number in numbers):
            datasets.append(_amounts_of(state, due, numbers))
    return tuple(datasets)


def _is_wanted(state: WorkloadState, number: int, unseen: tuple[str, ...]) -> bool:
    """Whether a seat's data is still due. It isn't once the user has removed the seat's site,
    unless a site that has yet to join may bring the same data.
    """
    return bool(unseen or state.seats.taken[number].site)


def _amounts_of(state: WorkloadState, due: float, numbers: tuple[int, ...]) -> Amounts:
    """The amounts of the seats with these numbers, added up."""
    merged = math.fsum(state.seats.taken[number].merged_work for number in numbers)
    trained = math.fsum(loops.trained_in(state, number) for number in numbers)
    return Amounts(due, merged, trained, numbers)


def _count_loops(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, kind: loops.Kind
) -> Count:
    """The count for a run of plain loops. `kind` says how the loops divide the work."""

    def due(number: int) -> float:
        """All the work of this seat. With "sliced" and "duplicate", any seat gives the run's."""
        return loops.due_of(state, settings, run, number)

    taken = tuple(sorted(state.seats.taken))
    has_own_data = kind == "own" or (state.lists_own_data and run.data_rule == "auto")
    unseen = tuple(arrivals.never_joined(state, settings.M)) if has_own_data else ()
    datasets: tuple[Amounts, ...] = ()
    match kind:
        case "own":  # each seat runs one loop over its own dataset
            wanted = [number for number in taken if _is_wanted(state, number, unseen)]
            datasets = tuple(_amounts_of(state, due(number), (number,)) for number in wanted)
            whole = _amounts_of(state, math.fsum(each.due for each in datasets), taken)
        case "sliced":  # the seats run one loop together, each on a slice of every batch
            whole = _amounts_of(state, due(0), taken)
        case "marked":  # the command gives each of M seats an M-th, whether its site comes or not
            whole = _amounts_of(state, math.fsum(map(due, range(settings.M))), taken)
        case "duplicate":  # the seats repeat each other's work, so only the furthest counts
            by_seat = (_amounts_of(state, due(0), (number,)) for number in taken)
            whole = max(by_seat, key=lambda each: each.merged, default=Amounts(0.0, 0.0, 0.0))
    # Each site that has yet to join adds an average loop, unless its M-th is already counted.
    unseen_due = 0.0 if kind == "marked" else len(unseen) * whole.due / max(1, len(datasets))
    length: LengthKind = "estimated" if unseen_due else "known"
    if not loops.is_length_as_planned(state):
        length = "unknown"
    return Count(whole, datasets, unseen, unseen_due, length)


def is_enough(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, *, is_final: bool
) -> bool:
    """Whether the run has `ENOUGH` (95%) of all that is due, or its trainers stopped early.

    If `is_final`, only merged work counts. Otherwise work that is expected to be merged counts too.
    """
    counted, taken = count(state, settings, run), state.seats.taken
    if counted.unseen:
        return False
    stopped = {number for number, seat in taken.items() if _has_stopped_early(state, run, seat)}
    # With non-IID data, the other sites can't train on without the data of a site that stopped.
    if stopped and shares.is_non_iid(state, run):
        return True

    def has_enough(amounts: Amounts) -> bool:
        work = amounts.merged if is_final else amounts.trained
        # Forgive one step per seat: its last step may be lost, or may not fit into the length.
        numbers = amounts.seats or tuple(taken)
        forgiven = math.fsum(_step_size_of(state, run, taken[number]) for number in numbers)
        return min(work, amounts.due) > 0 and work + forgiven >= ENOUGH * amounts.due

    # One machine would have stopped early too. So a trainer that did excuses its own dataset and
    # the total, but not the other datasets.
    required = [dataset for dataset in counted.datasets if stopped.isdisjoint(dataset.seats)]
    if not stopped:
        required.append(counted.whole)
    return all(map(has_enough, required))


def _step_size_of(state: WorkloadState, run: RunSettings, seat: Seat) -> float:
    """The work in one step of this seat, in the length's unit."""
    return (
        state.length.step_work_of(seat.plan)
        if run.unit == "steps"
        else state.view.usual_step.tokens
    )


def _has_stopped_early(state: WorkloadState, run: RunSettings, seat: Seat) -> bool:
    """Whether the seat's trainer stopped early. A plain loop's early end changes what is due."""
    return seat.end is not None and seat.end.is_early and not state.length.loops_end_the_run(run)
