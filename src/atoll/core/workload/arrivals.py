"""Counts the sites that have joined a run, and lists those that it is still waiting for.

A run expects M sites at its start. It knows their names if `atoll up` has started them
(`state.listed`), and only their number if they were started by hand. With M = 3:

    listed    what has happened                  num_joined   never_joined       num_to_come
    a, b, c   a has joined                       1            b, c               2
    nobody    a has joined                       1            UNNAMED, UNNAMED   2
    nobody    a has joined, b failed to start    1            b, UNNAMED         2
    nobody    a and b joined, d has replaced b   2            UNNAMED            1
    a to d    a, b and c have joined             3            d                  0

`absences.py` is about the sites that have joined, and are gone again.
"""

from __future__ import annotations

from atoll.core.workload.state import WorkloadState

UNNAMED = "a site that hasn't joined"
"""Stands in for the name of an expected site, in a run that only knows how many will come."""


def num_joined(state: WorkloadState) -> int:
    """How many sites have ever joined, including guests. A site and its replacement count once."""
    guests = _ever_joined(state) - state.sites.keys()  # `sites` only has the trusted sites
    return len(state.seats.taken) + len(guests)  # a replacement inherits its seat


def never_joined(state: WorkloadState, M: int) -> list[str]:
    """The sites that the run expects, but that haven't joined, or only did so after its end."""
    too_late = {name for name, site in state.sites.items() if site.is_too_late}
    in_time = _ever_joined(state) - too_late
    if state.listed:
        return [name for name in state.listed if name not in in_time]
    # A site can be missing without having joined, if its command has failed permanently.
    named = [name for name in state.missing if name not in in_time]
    num_unnamed = M - num_joined(state) - len(named)
    return named + [UNNAMED] * num_unnamed


def num_to_come(state: WorkloadState, M: int) -> int:
    """How many of the run's first M sites have yet to join."""
    num_free = M - num_joined(state)
    return min(num_free, len(never_joined(state, M))) if num_free > 0 else 0


def _ever_joined(state: WorkloadState) -> set[str]:
    """The names of all sites that have ever joined, trusted or not."""
    return set(state.view.processes)  # it has each site's latest process
