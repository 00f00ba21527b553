"""How to start a syncer: where its run is stored, its credentials, and how it takes over.

Unlike the run's settings (`settings.py`), these options may differ between the syncers of one run.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from atoll.common.observe.account import Account
from atoll.common.protocol.passes import Secret
from atoll.common.protocol.tls import ServerContext
from atoll.common.store.disk import Disk


@dataclass(frozen=True)
class SyncerOptions:
    """How to start a syncer, apart from the run's settings. The run is stored in `root`."""

    root: Path | str
    secret: Secret
    """The run's secret, with which the credentials in learners' invites are checked."""
    new: bool = False
    """Start a new run, instead of continuing one."""
    after_entry: int = 0
    """Take over only if the log still ends with this entry. If it has grown, another syncer is
    alive, and `start` raises `Fenced`. With 0, take over in any case.
    """
    tls: ServerContext | None = None
    tapes: Path | None = None
    """A folder in which to record all decisions, for `atoll verify`."""
    disk: Disk | None = None
    """Replaces the file system calls, for tests."""
    uses_mailbox: bool = False
    """Whether learners can reach only the store, not this machine. They then send their messages as
    files, called *letters* (`api/mailbox.py`).
    """
    scratch: Path | None = None
    """A folder on a local disk, for the mergers' state if memory is short."""
    placement: str = ""
    """Set by `atoll up`, to say where it started this syncer. The syncer refuses to start if
    `documents.PLACEMENT` in the store names another placement.
    """
    earlier: Account = field(default_factory=Account)
    """The work and cost of the run before its log was lost, if it continues from a copy."""
