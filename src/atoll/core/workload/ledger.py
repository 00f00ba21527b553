"""Counts how much of the training that the user asked for is in the model.

The result is a `Count` (`amounts.py`): how much work is *due*, how much is *merged* into the model,
and how much is *trained*, which adds the work that is expected to be merged. `progress.py` uses it
to stop the sites, and `verdict.py` to decide whether the run is complete.

The run's *length* is the work that is due in all, usually in samples. It comes from the run file,
or else from the steps or epochs in the sites' training configs. Usually any site may do any of the
work. If the sites have their own data, each dataset may be due a part of it. `_mode_of` decides:

    `distribution`   the length is in         mode           each dataset is due
    "non-iid"        epochs, no `shares` set  by_epochs      its epochs
    "non-iid"        anything else            by_share       its share of the length (`shares.py`)
    "iid"            epochs over own data     total_of_all   nothing, but every site has to join
    not declared     epochs over own data     by_epochs      its epochs
    all other cases                           total          nothing: only the total counts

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

CountingMode = Literal["total", "total_of_all", "by_epochs", "by_share"]


def count(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> Count:
    """The due, merged and trained work of the run as it is now."""
    if loop_kind := loops.kind_of(state, run):  # the sites' scripts run to their own end
        return loop_ledger.count(state, settings, run, loop_kind)
    mode = _mode_of(state, run)
    whole = Amounts(
        due=state.length.total(run), merged=state.view.merged_length, trained=state.trained_work
    )
    if mode == "total":
        return Count(whole, length="known" if whole.due else "unknown")

    # The *unseen* sites are expected, but have never joined, so their datasets aren't known yet.
    unseen = tuple(arrivals.never_joined(state, settings.M))
    datasets: tuple[Amounts, ...] = ()
    if mode == "by_share":
        datasets = _datasets_by_share(state, settings, run, unseen)
    elif mode == "by_epochs":
        datasets = _datasets_by_epochs(state, run, unseen)
    if unseen and _is_length_in_epochs(state, run):
        # Each unseen site will add its epochs to the length. Assume that its dataset is average.
        num_known_datasets = len(state.length.work_by_dataset)
        unseen_due = len(unseen) * state.length.work_in_configs / num_known_datasets
        return Count(whole, datasets, unseen, unseen_due, length="estimated")
    return Count(whole, datasets, unseen)


def _mode_of(state: WorkloadState, run: RunSettings) -> CountingMode:
    """How the run is counted. See the table at the top of this file."""
    is_in_epochs = _is_length_in_epochs(state, run)
    if run.distribution == "non-iid":
        return "by_epochs" if is_in_epochs and not run.shares else "by_share"
    if not (is_in_epochs and state.has_own_datasets(run)):
        return "total"
    return "total_of_all" if run.distribution == "iid" else "by_epochs"


def _is_length_in_epochs(state: WorkloadState, run: RunSettings) -> bool:
    """Whether the configs count epochs, and the run file doesn't override their length."""
    configs_count_epochs = bool(state.length.work_by_dataset)  # only epochs are entered there
    run_file_sets_length = bool(run.budget)
    return configs_count_epochs and not run_file_sets_length


def _datasets_by_epochs(
    state: WorkloadState, run: RunSettings, unseen: tuple[str, ...]
) -> tuple[Amounts, ...]:
    """The amounts of each dataset, if each is due its epochs."""
    length = state.length
    key_by_seat = {
        number: length.dataset_key(seat.plan) for number, seat in state.seats.taken.items()
    }
    return _count_datasets(state, length.due_by_dataset(run), key_by_seat, unseen)


def _datasets_by_share(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, unseen: tuple[str, ...]
) -> tuple[Amounts, ...]:
    """The amounts of each dataset, if each is due its share of the length."""
    # If a dataset fell behind, the run may have been lengthened by `extra_work` (`late_data.py`).
    # Any site may train that, so it isn't divided into shares.
    asked = state.length.total(run) - state.length.extra_work
    dues = {key: asked * share for key, share in shares.shares_of(state, settings, run).items()}
    key_by_seat = {
        number: shares.data_key(seat.site, state.sites[seat.site], run)
        for number, seat in state.seats.taken.items()
        if seat.site in state.sites
    }
    return _count_datasets(state, dues, key_by_seat, unseen)


def _count_datasets(
    state: WorkloadState,
    due_by_key: Mapping[str, float],
    key_by_seat: Mapping[int, str],
    unseen: tuple[str, ...],
) -> tuple[Amounts, ...]:
    """Add up the work of each dataset's seats. A key identifies a dataset.

    A dataset is left out if the user has removed all its sites, and no `unseen` site may bring it.
    """
    datasets = []
    for key, due in due_by_key.items():
        numbers = tuple(number for number in sorted(key_by_seat) if key_by_seat[number] == key)
        if any(is_seat_wanted(state, number, unseen) for number in numbers):
            datasets.append(amounts_of_seats(state, due, numbers))
    return tuple(datasets)
