"""Computes the parts of the syncer's state that a snapshot of Atoll 0.6 lacks (`core_state.py`).

* **Dataset IDs.** A site's *plan* is its training job plus what the syncer has assigned to it.
  Today every plan has a `dataset` with an ID, so that sites with the same data can be recognized.
* **Seats.** A *seat* is a numbered slot in the run, which keeps its progress if another site takes
  it over. Atoll 0.6 kept that progress with each site.

In the state, `sites` has the sites that the run knows, and `lives` the learners that have currently
joined. Both functions change the state in place.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from atoll.core.plans import NO_PLAN, Plan
from atoll.core.workload.datasets import identify
from atoll.core.workload.seats import Seat
from atoll.core.workload.state import WorkloadState


def add_datasets(state: WorkloadState) -> None:
    """Give every stored plan a dataset ID, so that sites with the same data have the same ID.

    Today a site gets this ID when it joins. Atoll 0.6 had no IDs, and compared the sites' data anew
    for each decision.
    """
    known: dict[str, Plan] = {}  # the plans that have their ID so far, by site name

    def add_dataset(name: str, plan: Plan) -> Plan:
        # Decide as if this site joined now, while all sites that we have seen so far are present.
        own_plan = {name: known[name]} if name in known else {}  # `identify` wants it first
        dataset = identify(
            plan.job.data,
            own_plan | known,
            rule=state.length.data_rule,
            expected=known.keys() - {name},
            new_id=name,
        )
        known[name] = replace(plan, dataset=dataset)
        return known[name]

    _update_length(state, add_dataset)
    # Leases are blocks of samples that the syncer hands out. Atoll 0.6 recorded which data they
    # belong to by its digest, or by how the sites' commands name it. Empty: there are no leases.
    leased_data = state.leases.dataset_id
    for name, site in state.sites.items():
        if site.plan is not None:
            site.plan = add_dataset(name, site.plan)
            _update_copies(state, name, site.plan)
            data = site.plan.job.data
            if leased_data and leased_data in (data.digest, f"named {data.source}"):
                state.leases.dataset_id = site.plan.dataset.id


def _update_length(state: WorkloadState, add_dataset: Callable[[str, Plan], Plan]) -> None:
    """Add datasets to the plans from which the run's length is computed, and compute it again."""
    length = state.length
    for name, old_plan in length.plans.items():
        length.plans[name] = add_dataset(name, old_plan)
        if old_plan == length.checkpoint_plan:  # the run started with this site's checkpoint
            length.checkpoint_plan = length.plans[name]
    length.recompute()


def _update_copies(state: WorkloadState, name: str, plan: Plan) -> None:
    """Put a site's new dataset into the copies of its plan that its learner and its seat have."""
    if name in state.lives:
        state.lives[name].plan = plan
    if seat := state.seats.of(name):
        seat.plan = replace(seat.plan, dataset=plan.dataset)


def add_seats(state: WorkloadState) -> None:
    """Create the seats from the sites. Atoll 0.6 only stored each site's seat number and work.

    If several sites have had the same seat, their work is added up, and the last site keeps it.
    """
    for name, site in state.sites.items():
        seat = state.seats.taken.setdefault(site.seat, Seat())
        seat.site = name
        seat.plan = site.plan or NO_PLAN
        seat.merged_work += site.merged_work
