"""Counts how much of the training that the user asked for is in the model.

`progress.py` uses the count to stop the sites, and `verdict.py` to decide whether the run is
complete. There are three amounts, usually in samples:

    due       the run's length, as one machine would train it (`length.py`)
    merged    the work that is in the model
    trained   the merged work, plus the work that is expected to be merged

If the user has declared that the sites have their own data, each dataset is also counted
separately, and a surplus on one doesn't make up for another. With 3 epochs over 800 and 400
samples:

    part          due     merged   trained
    a's dataset   2,400   2,300    2,400     a stops, and waits for the run
    b's dataset   1,200     500      560
    the run       3,600   2,800    2,960     78% is in the model

Work is counted by *seat*: a numbered place in the run, which a replacement site inherits
(`seats.py`). A run with own data isn't complete while an expected site has never joined.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from atoll.core.effects import Credit, Merge
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.workload import loops, shares
from atoll.core.workload.seats import ENOUGH, Seat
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
    """The seats that have the dataset."""


@dataclass(frozen=True, slots=True)
class Count:
    """The amounts of the whole run, and of each dataset that is counted separately."""

    whole: Amounts
    datasets: tuple[Amounts, ...] = ()
    unseen: tuple[str, ...] = ()
    """The sites with data of their own that have never joined. See `WorkloadState.unseen`."""
    unseen_due: float = 0.0
    """An estimate of how much the `unseen` sites' data will add to the length."""
    length: LengthKind = "known"
    """How certain the run's length is."""

    @property
    def _spare(self) -> float:
        """The part of the length that belongs to no dataset, so that any site may train it."""
        return max(0.0, self.whole.due - math.fsum(part.due for part in self.datasets))

    @property
    def merged(self) -> float:
        """How much of the length is in the model. One dataset doesn't make up for another."""
        return self._useful(self.whole.merged, (part.merged for part in self.datasets))

    @property
    def trained(self) -> float:
        """How much of the length is in the model, or is expected to be merged."""
        return self._useful(self.whole.trained, (part.trained for part in self.datasets))

    def _useful(self, whole: float, amounts: Iterable[float]) -> float:
        """The part of `whole` that is due, given each dataset's `amounts`. Any surplus is left
        out.
        """
        owed = math.fsum(map(min, amounts, (part.due for part in self.datasets)))
        return owed + max(0.0, min(whole - owed, self._spare))

    @property
    def is_spare_trained(self) -> bool:
        """Whether the part of the length that belongs to no dataset is trained."""
        owed = math.fsum(min(part.trained, part.due) for part in self.datasets)
        is_rounding = bool(self.datasets) and self._spare < 1
        return self.whole.due > 0 and (
            is_rounding or self.whole.trained - owed + ROUNDING >= self._spare
        )

    @property
    def is_trained(self) -> bool:
        """Whether no site has anything left to do."""
        return self.is_spare_trained and all(map(is_trained, self.datasets)) and not self.unseen


def is_trained(part: Amounts) -> bool:
    """Whether all that is due of this dataset has been trained."""
    return part.trained + ROUNDING >= part.due


def count(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> Count:
    """The due, merged and trained work of the run as it is now."""
    if kind := loops.kind_of(state, run):
        return _count_loops(state, settings, run, kind)
    length = state.length
    whole = Amounts(length.total(run), state.view.spent, state.progress)
    is_non_iid = run.distribution == "non-iid"
    is_declared = run.data_rule == "own" or (run.data_rule == "auto" and state.lists_own_data)
    counts_epochs = bool(length.by_dataset) and not run.budget
    has_own_epochs = counts_epochs and (is_declared or length.adds_up)
    if not (is_non_iid or has_own_epochs):  # any site's work is as good as another's
        return Count(whole, length="known" if whole.due else "unknown")
    unseen, taken = tuple(state.unseen(settings.M)), sorted(state.seats.taken.items())
    if is_non_iid and (run.shares or not counts_epochs):  # each dataset is due its share
        asked, share_of = whole.due - length.extra, shares.shares_of(state, settings, run)
        dues = {data: asked * share for data, share in share_of.items()}
        keys = {
            number: shares.data_key(seat.site, state.sites[seat.site], run)
            for number, seat in taken
            if seat.site in state.sites
        }
    else:  # each dataset is due its epochs, unless they are IID and can stand in for each other
        dues = {} if run.distribution == "iid" else length.due_by_dataset(run)
        keys = {number: length.key_of(seat.plan) for number, seat in taken}
    datasets = _datasets(state, dues, keys, keeps_all=bool(unseen))
    if not (unseen and counts_epochs):
        return Count(whole, datasets, unseen)
    unseen_due = len(unseen) * length.planned / len(length.by_dataset)
    return Count(whole, datasets, unseen, unseen_due, "estimated")


def _datasets(
    state: WorkloadState, dues: Mapping[str, float], keys: Mapping[int, str], keeps_all: bool
) -> tuple[Amounts, ...]:
    """The amounts of each dataset in `dues`. `keys` gives each seat's dataset.

    A dataset is dropped once the user has removed all of its sites, unless `keeps_all` says that a
    site that has yet to join may bring it.
    """
    counted = []
    for key, due in dues.items():
        numbers = tuple(number for number in keys if keys[number] == key)
        if numbers and (keeps_all or any(state.seats.taken[number].site for number in numbers)):
            counted.append(_amounts_of(state, due, numbers))
    return tuple(counted)


def _amounts_of(state: WorkloadState, due: float, numbers: tuple[int, ...]) -> Amounts:
    """The amounts of the seats with these numbers, added up."""
    merged = math.fsum(state.seats.taken[number].work for number in numbers)
    trained = math.fsum(loops.trained_in(state, number) for number in numbers)
    return Amounts(due, merged, trained, numbers)


def _count_loops(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, kind: loops.Kind
) -> Count:
    """The count for a run of plain loops, where `loops.py` says what each seat owes."""

    def due(number: int) -> float:
        return loops.due_of(state, settings, run, number)

    taken = tuple(sorted(state.seats.taken))
    has_own_data = kind == "own" or (state.lists_own_data and run.data_rule == "auto")
    unseen = tuple(state.unseen(settings.M)) if has_own_data else ()
    datasets: tuple[Amounts, ...] = ()
    if kind == "own":
        wanted = [number for number in taken if unseen or state.seats.taken[number].site]
        datasets = tuple(_amounts_of(state, due(number), (number,)) for number in wanted)
        whole = _amounts_of(state, math.fsum(part.due for part in datasets), taken)
    elif kind == "duplicate":  # the sites repeat each other's work, so the furthest one counts
        parts = (_amounts_of(state, due(0), (number,)) for number in taken)
        whole = max(parts, key=lambda part: part.merged, default=Amounts(0.0, 0.0, 0.0))
    else:
        whole_due = math.fsum(map(due, range(settings.M))) if kind == "marked" else due(0)
        whole = _amounts_of(state, whole_due, taken)
    unseen_due = 0.0 if kind == "marked" else len(unseen) * whole.due / max(1, len(datasets))
    length: LengthKind = "estimated" if unseen_due else "known"
    if not loops.is_length_as_planned(state):
        length = "unknown"
    return Count(whole, datasets, unseen, unseen_due, length)


def is_enough(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, *, is_final: bool
) -> bool:
    """Whether the run has at least `ENOUGH` of all that is due, or its trainers stopped early.

    If `is_final`, only merged work counts. Otherwise work that is expected to be merged counts too.
    """
    counted, taken = count(state, settings, run), state.seats.taken
    if counted.unseen:
        return False
    stopped = [number for number, seat in taken.items() if _has_stopped_early(state, run, seat)]
    # With non-IID data, the other sites can't train on without the data of a site that stopped.
    if stopped and shares.are_in_force(state, run):
        return True

    def has_enough(part: Amounts) -> bool:
        numbers = part.seats or tuple(taken)
        if stopped and (part is counted.whole or not {*stopped}.isdisjoint(numbers)):
            return True
        amount = part.merged if is_final else part.trained
        # Forgive one step per seat: its last step may be lost, or may not fit into the length.
        steps = math.fsum(_step_size_of(state, run, taken[number]) for number in numbers)
        return min(amount, part.due) > 0 and amount + steps >= ENOUGH * part.due

    return all(map(has_enough, (*counted.datasets, counted.whole)))


def _step_size_of(state: WorkloadState, run: RunSettings, seat: Seat) -> float:
    return state.length.worth_of(seat.plan) if run.unit == "steps" else state.view.usual_step.tokens


def _has_stopped_early(state: WorkloadState, run: RunSettings, seat: Seat) -> bool:
    """Whether the seat's trainer stopped early. A plain loop's early end changes what is due."""
    return seat.end is not None and seat.end.is_early and not state.length.ends_with_loops(run)


def tally(state: WorkloadState, run: RunSettings, merge: Merge, spent_before: int) -> None:
    """Add a merge's work to its sites and seats. A rollback scales the seats' work down."""
    if merge.is_rollback and spent_before:
        for seat in state.seats.taken.values():
            seat.work *= state.view.spent / spent_before
    for term in merge.terms:
        if site := state.sites.get(term.learner):
            # The log of Atoll 0.6 has no credits.
            work = term.pseudo_gradient.steps * term.counts * state.length.worth_of(site.plan)
            credit = term.credit or Credit(site.seat, work)
            work = credit.work * run.share_of_fragment(merge.fragment, len(state.view.fragments))
            site.work += work
            seat = state.seats.taken.get(credit.seat, Seat())
            seat.work += work
            if credit.position > seat.positions.get(merge.fragment, 0):
                seat.positions[merge.fragment] = credit.position
