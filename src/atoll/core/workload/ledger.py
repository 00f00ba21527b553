"""The one count: how much of what the user asked for is in the model.

What is *due* is the run's length (`length.py`), as one machine would train it. If the user has
declared that the sites have their own data, each dataset has its own part of that. With 3 epochs
over 800 and 400 samples, and site b behind:

    part          due     merged   trained
    a's dataset   2,400   2,300    2,400     a stops, and waits for the run
    b's dataset   1,200     500      560
    the run       3,600   2,800    2,960     78% is in the model

*Trained* includes work that is expected to be merged (`progress.py`), and tells the sites when to
stop. *Merged* decides whether the run is complete (`verdict.py`).

A site that has never joined still owes its own data, although nobody knows how much that is.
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
LengthKind = Literal["known", "estimated", "unknown"]


@dataclass(frozen=True, slots=True)
class Amounts:
    """A dataset or the whole run, in the unit of the run's length."""

    due: float
    merged: float
    trained: float
    seats: tuple[int, ...] = ()
    """The seats that have the dataset."""


@dataclass(frozen=True, slots=True)
class Count:
    """The whole run, and the datasets that each have to be trained."""

    whole: Amounts
    datasets: tuple[Amounts, ...] = ()
    unseen: tuple[str, ...] = ()
    """The sites with data of their own that have never joined. See `WorkloadState.unseen`."""
    unseen_due: float = 0.0
    """An estimate of what they add to the length."""
    length: LengthKind = "known"

    @property
    def _spare(self) -> float:
        """The part of the length that no dataset owes, so that any site may train it."""
        return max(0.0, self.whole.due - math.fsum(part.due for part in self.datasets))

    @property
    def merged(self) -> float:
        """How much of the length is in the model. One dataset doesn't make up for another."""
        return self._useful(self.whole.merged, (part.merged for part in self.datasets))

    @property
    def trained(self) -> float:
        """The same with the work that is expected to be merged."""
        return self._useful(self.whole.trained, (part.trained for part in self.datasets))

    def _useful(self, whole: float, amounts: Iterable[float]) -> float:
        owed = math.fsum(map(min, amounts, (part.due for part in self.datasets)))
        return owed + max(0.0, min(whole - owed, self._spare))

    @property
    def is_spare_trained(self) -> bool:
        """Whether the sites of a dataset that is trained have nothing left to do."""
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
    """Whether its sites have trained enough."""
    return part.trained + ROUNDING >= part.due


def count(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> Count:
    """Count the run as it is now."""
    if kind := loops.kind_of(state, run):
        return _count_loops(state, settings, run, kind)
    length = state.length
    whole = Amounts(length.total(run), state.view.spent, state.progress)
    is_non_iid = run.distribution == "non-iid"
    is_declared = run.data_rule == "own" or (run.data_rule == "auto" and state.lists_own_data)
    counts_epochs = bool(length.by_dataset) and not run.budget
    if not (is_non_iid or (counts_epochs and (is_declared or length.adds_up))):
        return Count(whole, length="known" if whole.due else "unknown")
    unseen, taken = tuple(state.unseen(settings.M)), sorted(state.seats.taken.items())
    if is_non_iid and (run.shares or not counts_epochs):
        asked, share_of = whole.due - length.extra, shares.shares_of(state, settings, run)
        dues = {data: asked * share for data, share in share_of.items()}
        keys = {
            number: shares.data_of(seat.site, state.sites[seat.site], run)
            for number, seat in taken
            if seat.site in state.sites
        }
    else:  # shards of one corpus stand in for each other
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
    """The user gives up a dataset by removing its sites, unless a new site may yet bring it."""
    found = []
    for key, due in dues.items():
        numbers = tuple(number for number in keys if keys[number] == key)
        if numbers and (keeps_all or any(state.seats.taken[number].site for number in numbers)):
            found.append(_part(state, due, numbers))
    return tuple(found)


def _part(state: WorkloadState, due: float, numbers: tuple[int, ...]) -> Amounts:
    merged = math.fsum(state.seats.taken[number].work for number in numbers)
    trained = math.fsum(loops.trained_in(state, number) for number in numbers)
    return Amounts(due, merged, trained, numbers)


def _count_loops(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, kind: loops.Kind
) -> Count:
    def due(number: int) -> float:
        return loops.due_of(state, settings, run, number)

    taken = tuple(sorted(state.seats.taken))
    has_own_data = kind == "own" or (state.lists_own_data and run.data_rule == "auto")
    unseen = tuple(state.unseen(settings.M)) if has_own_data else ()
    datasets: tuple[Amounts, ...] = ()
    if kind == "own":
        wanted = [number for number in taken if unseen or state.seats.taken[number].site]
        datasets = tuple(_part(state, due(number), (number,)) for number in wanted)
        whole = _part(state, math.fsum(part.due for part in datasets), taken)
    elif kind == "duplicate":
        parts = (_part(state, due(0), (number,)) for number in taken)
        whole = max(parts, key=lambda part: part.merged, default=Amounts(0.0, 0.0, 0.0))
    else:
        whole_due = math.fsum(map(due, range(settings.M))) if kind == "marked" else due(0)
        whole = _part(state, whole_due, taken)
    unseen_due = 0.0 if kind == "marked" else len(unseen) * whole.due / max(1, len(datasets))
    length: LengthKind = "estimated" if unseen_due else "known"
    return Count(
        whole, datasets, unseen, unseen_due, length if loops.is_guess_right(state) else "unknown"
    )


def is_enough(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, *, is_final: bool
) -> bool:
    """Whether the run is complete: by what is merged if the count `is_final`, and otherwise by what
    is trained.
    """
    found, taken = count(state, settings, run), state.seats.taken
    if found.unseen:
        return False
    stopped = [number for number, seat in taken.items() if _has_stopped_early(state, run, seat)]
    if stopped and shares.are_in_force(state, run):  # no other data may be trained without its own
        return True

    def has_enough(part: Amounts) -> bool:
        numbers = part.seats or tuple(taken)
        if stopped and (part is found.whole or not {*stopped}.isdisjoint(numbers)):
            return True
        amount = part.merged if is_final else part.trained
        # Each site's last step may be lost, or may not fit.
        steps = math.fsum(_step_of(state, run, taken[number]) for number in numbers)
        return min(amount, part.due) > 0 and amount + steps >= ENOUGH * part.due

    return all(map(has_enough, (*found.datasets, found.whole)))


def _step_of(state: WorkloadState, run: RunSettings, seat: Seat) -> float:
    return state.length.worth_of(seat.plan) if run.unit == "steps" else state.view.usual_step.tokens


def _has_stopped_early(state: WorkloadState, run: RunSettings, seat: Seat) -> bool:
    """A plain loop's early end changes what is due instead."""
    return seat.end is not None and seat.end.is_early and not state.length.ends_with_loops(run)


def tally(state: WorkloadState, run: RunSettings, merge: Merge, spent_before: int) -> None:
    """Add a new version to its seats. After a rollback, their amounts are only estimates."""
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
