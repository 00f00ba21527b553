"""Counts how much of the training that the user asked for is in the model.

The result is a `Count` (`amounts.py`): how much work is *due*, how much is *merged* into the model,
and how much is *trained*, which adds the work that is expected to be merged. `progress.py` uses it
to stop the sites, and `verdict.py` to decide whether the run is complete.

Usually any site may do any of the work, so only the run's total matters. If the sites have their
own data, each dataset may also be due a part of the length. `_mode_of` decides:

    mode            when                                       each dataset is due
    total           the usual case: the same or similar data   nothing: only the total counts
    total_epochs    epochs over own datasets, declared IID     nothing, but all sites must join
    by_epochs       epochs over the sites' own datasets        its epochs
    by_share        non-IID data, with set shares or steps     its share of the length (`shares.py`)

A dataset's work is that of the *seats* that read it. A seat is a site's number in the run, which a
replacement site inherits. Runs of scripts that run to their own end are counted in
`loop_ledger.py`. Nothing here changes the state.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.workload import arrivals, loop_ledger, loops, shares
from atoll.core.workload.amounts import Amounts, Count, amounts_of_seats, is_seat_wanted
from atoll.core.workload.state import WorkloadState

CountingMode = Literal["total", "total_epochs", "by_epochs", "by_share"]


def count(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> Count:
    """The due, merged and trained work of the run as it is now."""
    if kind := loops.kind_of(state, run):
        return loop_ledger.count(state, settings, run, kind)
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
    """How the run is counted. See the table at the top of this file."""
    is_in_epochs = _is_length_in_epochs(state, run)
    if run.distribution == "non-iid":
        return "by_epochs" if is_in_epochs and not run.shares else "by_share"
    if not (is_in_epochs and _has_own_datasets(state, run)):
        return "total"
    return "total_epochs" if run.distribution == "iid" else "by_epochs"


def _has_own_datasets(state: WorkloadState, run: RunSettings) -> bool:
    """Whether the sites read different datasets, including sites that have yet to join."""
    return (
        run.data_rule == "own"  # the run file says so
        or state.do_commands_declare_own_data(run)
        or state.length.has_several_datasets  # sites with different datasets have joined
    )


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
        if any(is_seat_wanted(state, number, unseen) for number in numbers):
            datasets.append(amounts_of_seats(state, due, numbers))
    return tuple(datasets)
