"""Defines, creates and checks the whole state of the syncer's core, which snapshots store.

The state has two parts: the *method's* (rounds, learners and the phase, in `core/method/`) and the
*workload's* (the user's data, length and learning rate, in `core/workload/`).
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.core.method.fragment import Fragment
from atoll.core.method.schedule import Schedule
from atoll.core.method.state import MethodState
from atoll.core.settings import ProtocolSettings, RunSettings, SettingsError
from atoll.core.workload.leases import LeaseBook
from atoll.core.workload.state import WorkloadState


@dataclass(slots=True)
class SyncerState(MethodState):
    """The method's state plus the workload's. Code in `core/method/` sees only the base class."""

    workload: WorkloadState = field(default_factory=WorkloadState)

    def __post_init__(self) -> None:
        self.workload.view = self  # the workload reads the method's state through this


def new_state(settings: ProtocolSettings, run: RunSettings, epoch: int = 1) -> SyncerState:
    """The state of a new run."""
    fragments = [Fragment(number) for number in range(settings.P)]
    workload = WorkloadState(_new_lease_book(run))
    return SyncerState(epoch, fragments, Schedule.of(settings), workload=workload)


def _new_lease_book(run: RunSettings) -> LeaseBook:
    """An empty record of which site reads which part of the shared data (streams or samples)."""
    if run.num_streams:
        return LeaseBook(run.num_streams, 1)
    return LeaseBook(run.dataset_items, run.lease_items)


def check_restored(settings: ProtocolSettings, run: RunSettings, state: SyncerState) -> None:
    """Raise SettingsError if P or the data settings differ from those in a restored state."""
    wanted = _new_lease_book(run)
    leases = state.workload.leases
    # With a `dataset_id`, the sizes came from a site's dataset and not from the settings.
    book = LeaseBook() if leases.dataset_id else leases
    for name, configured, saved in (
        ("P", settings.P, len(state.fragments)),
        (
            "num_streams" if run.num_streams else "dataset_items",
            wanted.dataset_size,
            book.dataset_size,
        ),
        ("lease_items", wanted.block_size, book.block_size),
    ):
        if configured != saved:
            raise SettingsError(
                f"{name} = {configured}, but this run started with {saved}: "
                f"set it back to {saved}, or start a new run"
            )
