"""Causes each kind of fault in `kinds.py`, and *lifts* (ends) it again.

A fault is a signal to a process, a change to a proxied link, or a file that tells a process to
simulate the fault. `injector.py` decides when to call this module. `lift_all` ends all faults that
are still active, so that none outlives the run.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from atoll.common.store.folder import TEMPORARY, FolderBlobs
from atoll.common.store.listing import own_names
from atoll.common.store.log import LogDamaged
from atoll.common.store.log.reader import LOG
from atoll.common.store.log.snapshots import SNAPSHOTS, read_snapshot
from atoll.deleting import delete_file
from atoll.demo.chaos.fault_file import TimedFault
from atoll.demo.chaos.kinds import KINDS, SYNCER
from atoll.demo.chaos.network import HEALTHY, Links
from atoll.demo.chaos.orders import DISK_FULL, order_for, pid_of
from atoll.demo.chaos.proxy import Shape

CUT = Shape(cut=True)
SLOW = Shape(mbit_s=1.0, delay_s=0.1)
LOSSY = Shape(loss=0.02)
SHAPES: dict[str, tuple[Shape, Shape]] = {
    "cut": (CUT, CUT),
    "cut_up": (CUT, HEALTHY),
    "cut_down": (HEALTHY, CUT),
    "slow": (SLOW, SLOW),
    "lossy": (LOSSY, LOSSY),
}
"""How the link behaves during each kind of fault: towards the syncer, and back."""
DEATH_S = 10.0
"""The longest time to wait for a killed process to exit."""


@dataclass(slots=True)
class Targets:
    """Everything that faults can hit: the syncer's and learners' processes, and their links."""

    links: Links
    learners: Sequence[str]
    """The learners' names, in the order of their links."""
    run_dir: Path
    """The run's folder in the store."""
    orders: Path
    """The folder for files that tell a process to simulate a fault (`demo/chaos/orders.py`)."""
    _frozen: dict[str, int] = field(default_factory=dict)
    """The process ID of each target that is currently stopped with SIGSTOP, by name."""

    def begin(self, fault: TimedFault) -> str | None:
        """Inject a fault. Returns a note to show (often empty), or None if the target is down."""
        pid = pid_of(self.orders, fault.who)
        if not pid:
            return None
        if fault.kind in SHAPES:
            self.links.shape([self.learners.index(fault.who)], *SHAPES[fault.kind])
        elif fault.kind in ("reset", "half_open"):
            self.links.act([self.learners.index(fault.who)], fault.kind)
        elif fault.kind == "disk_full":
            (self.orders / DISK_FULL).touch()
        elif KINDS[fault.kind].group in ("clock", "lie"):
            order_for(self.orders, fault.who).write_text(fault.kind)
        elif KINDS[fault.kind].group == "freeze":
            self._frozen[fault.who] = pid
            self._report_frozen_to_proxy()
            _send(pid, signal.SIGSTOP)
        else:
            self._kill_and_wait(fault.who, pid)
            if fault.kind == "torn_log":
                return tear_log(self.run_dir)
            if fault.kind == "torn_snapshot":
                return tear_snapshot(self.run_dir)
        return ""

    def lift(self, who: str) -> None:
        """End the active fault of the process named `who`, if it has one."""
        if who in self._frozen:
            _send(self._frozen.pop(who), signal.SIGCONT)
            self._report_frozen_to_proxy()
        delete_file(order_for(self.orders, who))
        if who == SYNCER:
            delete_file(self.orders / DISK_FULL)
        else:
            self.links.shape([self.learners.index(who)])

    def lift_all(self) -> None:
        """End all faults, so that the processes can be stopped normally."""
        for pid in self._frozen.values():  # first, because `lift` fails if the proxy has died
            _send(pid, signal.SIGCONT)
        for who in (SYNCER, *self.learners):
            self.lift(who)

    def _kill_and_wait(self, who: str, pid: int) -> None:
        _send(pid, signal.SIGKILL)
        until_s = time.monotonic() + DEATH_S
        while pid_of(self.orders, who) == pid and time.monotonic() < until_s:
            time.sleep(0.01)

    def _report_frozen_to_proxy(self) -> None:
        """The proxy resumes the frozen processes if this process dies."""
        self.links.set_frozen(list(self._frozen.values()))


def _send(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def tear_log(run_dir: Path) -> str:
    """Write half of a log entry under a temporary name, as a power loss would leave it.

    Returns a note for the user.
    """
    newest = max((run_dir / LOG).iterdir(), default=None)
    if newest is None:
        return "the log is empty, so there is nothing to damage"
    half = newest.read_bytes()[: newest.stat().st_size // 2]
    (run_dir / TEMPORARY / "00000000-0").write_bytes(half)
    return f"{len(half)} bytes of an entry after {newest.name}"


def tear_snapshot(run_dir: Path) -> str:
    """Truncate the newest snapshot to half its size, if it and the previous one are intact.

    Returns a note for the user.
    """
    blobs = FolderBlobs(run_dir)
    last_two = own_names(blobs, SNAPSHOTS)[-2:]
    if len(last_two) < 2 or not all(_is_intact(blobs, name) for name in last_two):
        return "no damage: there weren't two intact snapshots"
    newest = run_dir / last_two[-1]
    os.truncate(newest, newest.stat().st_size // 2)
    return f"the second half of {newest.name} is gone"


def _is_intact(blobs: FolderBlobs, name: str) -> bool:
    try:
        return read_snapshot(blobs, name) is not None
    except LogDamaged:
        return False
