"""Counts the due, merged and trained work in a run of plain loops, for `ledger.count`.

A *plain loop* is a script that runs to its own end. Each loop has a *seat*, its number in the run,
and `loops.py` says how much work is due from each seat. This file adds the seats up, according to
how the loops divide the work. With M = 2 expected sites, and a script that reads 800 samples:

    kind        the loops                                        the run is due
    own         each read their own dataset                      1,600: 800 of each dataset
    sliced      each train on a slice of every batch             800
    marked      were shortened by a placeholder in the command   800: 400 from each seat
    duplicate   all do the same work                             800, from any one seat
"""

from __future__ import annotations

import math

from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.workload import arrivals, loop_lengths, loops
from atoll.core.workload.amounts import Amounts, Count, LengthKind, amounts_of_seats, is_seat_wanted
from atoll.core.workload.state import WorkloadState


def count(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, kind: loops.Kind
) -> Count:
    """The due, merged and trained work of a run whose loops are of this `kind`."""

    def due(number: int) -> float:
        """All the work of this seat. With "sliced" and "duplicate", any seat gives the run's."""
        return loops.seat_work_total(state, settings, run, number)

    taken = tuple(sorted(state.seats.taken))
    # The run only misses a site that has never joined if that site would bring its own data.
    has_own_data = kind == "own" or state.do_commands_declare_own_data(run)
    unseen = tuple(arrivals.never_joined(state, settings.M)) if has_own_data else ()
    datasets: tuple[Amounts, ...] = ()
    match kind:
        case "own":
            wanted = [number for number in taken if is_seat_wanted(state, number, unseen)]
            datasets = tuple(amounts_of_seats(state, due(number), (number,)) for number in wanted)
            whole = amounts_of_seats(state, math.fsum(each.due for each in datasets), taken)
        case "sliced":
            whole = amounts_of_seats(state, due(0), taken)
        case "marked":  # each of the M parts is due, whether its site comes or not
            whole = amounts_of_seats(state, math.fsum(map(due, range(settings.M))), taken)
        case "duplicate":  # only the furthest seat counts
            by_seat = (amounts_of_seats(state, due(0), (number,)) for number in taken)
            whole = max(by_seat, key=lambda each: each.merged, default=Amounts(0.0, 0.0, 0.0))
    # Each site that has yet to join adds an average loop, unless its part is already counted.
    unseen_due = 0.0 if kind == "marked" else len(unseen) * whole.due / max(1, len(datasets))
    length: LengthKind = "estimated" if unseen_due else "known"
    if not loop_lengths.is_length_as_planned(state):
        length = "unknown"
    return Count(whole, datasets, unseen, unseen_due, length)
