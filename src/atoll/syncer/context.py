"""What the driver and the request handlers share: settings, threads, limits and counters.

`SyncerService` creates one `Context` when it starts, and passes it to the rest of the syncer.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from atoll.syncer.allowance import Allowance
from atoll.syncer.log_thread import LogThread
from atoll.syncer.notes import Notes
from atoll.syncer.revocations import Revocations
from atoll.syncer.settings import SyncerSettings
from atoll.syncer.threads import ControlThread, Workers


@dataclass
class Counts:
    """Counters since the process started, for the status and the Prometheus metrics."""

    merges: int = 0
    merge_s: float = 0.0
    bytes_in: int = 0
    bytes_out: int = 0
    snapshots: int = 0
    refused: dict[str, int] = field(default_factory=dict)
    """How many requests were refused, by error code."""

    def refuse(self, code: str) -> None:
        """Count a refusal. Without a lock, because a lost count does no harm."""
        self.refused[code] = self.refused.get(code, 0) + 1


@dataclass(frozen=True)
class Context:
    """The shared objects. They exist even before a learner has sent the model's layout."""

    settings: SyncerSettings
    log: LogThread
    """Writes the run's durable log of merges and decisions. It isn't a Python logger."""
    workers: Workers
    counts: Counts
    notes: Notes
    """A rate-limited logger for decisions and refusals."""
    revocations: Revocations
    control: ControlThread
    tapes: Path | None
    """The folder in which the core's events and effects are recorded, if any."""
    in_bucket: bool
    """Whether learners exchange tensors through the run's bucket, instead of with this syncer."""
    allowances: dict[str, Allowance] = field(default_factory=dict)
    """The rate limits of each guest's pass (the credential in its invite). They cover the guest's
    requests to the syncer and to all mergers together.
    """
