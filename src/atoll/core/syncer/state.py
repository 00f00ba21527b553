"""The whole state of the syncer's core, as a snapshot contains it."""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.core.method.schedule import Schedule
from atoll.core.method.state import Fragment, MethodState
from atoll.core.settings import ProtocolSettings, RunSettings, SettingsError
from atoll.core.workload.leases import LeaseBook
from atoll.core.workload.state import WorkloadState


@dataclass(slots=True)
class SyncerState(MethodState):
    """The method's state with the workload's. The method only knows it as a `MethodState`."""

    workload: WorkloadState = field(default_factory=WorkloadState)

    def __post_init__(self) -> None:
        self.workload.view = self


def new_state(settings: ProtocolSettings, run: RunSettings, epoch: int = 1) -> SyncerState:
    """The state of a new run."""
    fragments = [Fragment(number) for number in range(settings.P)]
    workload = WorkloadState(_book_of(run))
    return SyncerState(epoch, fragments, Schedule.of(settings), workload=workload)


def _book_of(run: RunSettings) -> LeaseBook:
    if run.num_streams:
        return LeaseBook(run.num_streams, 1)
    return LeaseBook(run.dataset_items, run.lease_items)


def check_restored(settings: ProtocolSettings, run: RunSettings, state: SyncerState) -> None:
    """Refuse to resume a run if P or the data settings have changed."""
    wanted = _book_of(run)
    leases = state.workload.leases
    book = LeaseBook() if leases.data else leases  # only what a run file has set
    for name, now, kept in (
        ("P", settings.P, len(state.fragments)),
        ("num_streams" if run.num_streams else "dataset_items", wanted.items, book.items),
        ("lease_items", wanted.size, book.size),
    ):
        if now != kept:
            raise SettingsError(
                f"{name} = {now}, but this run started with {kept}: "
                f"set it back to {kept}, or start a new run"
            )
