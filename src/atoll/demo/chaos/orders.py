"""Simulates a full disk and a wrong clock in a real process, for `atoll chaos`.

The injector gives an *order* by creating a file in a folder, and cancels it by deleting the file:

    disk-full     each write stores half of its data and then fails with ENOSPC
    fault-NAME    process NAME has the kind of fault that the file names: its wall clock is ahead,
                  or it lies (`victim.py`). A process has only one fault at a time
"""

from __future__ import annotations

import errno
import fcntl
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

from atoll.common.store.disk import Buffer, Disk

DISK_FULL = "disk-full"
CLOCK_JUMP_S = 3600.0
_true_time_s = time.time


class DiskOnOrders(Disk):
    """A disk that is full while the file `disk-full` exists."""

    def __init__(self, orders: Path) -> None:
        self._full = orders / DISK_FULL

    def write(self, fd: int, data: Buffer) -> None:
        """Append `data`. If the disk is full, write half of it and fail."""
        if not self._full.exists():
            super().write(fd, data)
            return
        view = memoryview(data).cast("B")
        super().write(fd, view[: len(view) // 2])
        raise OSError(errno.ENOSPC, "no space left on device (injected fault)")

    def free_bytes(self, path: Path) -> int:
        """The free space, or 0 while the disk is full."""
        return 0 if self._full.exists() else super().free_bytes(path)


def victim_command(orders: Path, name: str) -> tuple[str, ...]:
    """The command that replaces `atoll` for process `name`, so that it obeys the `orders`."""
    return (sys.executable, "-m", "atoll.demo.chaos.victim", str(orders.absolute()), name)


def announce(orders: Path, name: str) -> None:
    """Write this process's ID to a file for `pid_of`. The file stays locked until it exits."""
    fd = os.open(orders / f"pid-{name}", os.O_WRONLY | os.O_CREAT, 0o600)
    fcntl.flock(fd, fcntl.LOCK_EX)
    os.write(fd, f"{os.getpid():<20}".encode())


def pid_of(orders: Path, name: str) -> int:
    """The ID of the running process called `name` (see `announce`); 0 if none is running."""
    with suppress(FileNotFoundError), (orders / f"pid-{name}").open("r+") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            file.truncate(0)  # the process is dead: don't mistake its ID for its successor's
        except BlockingIOError:
            return int(file.read() or 0)
    return 0


def order_for(orders: Path, name: str) -> Path:
    """The file that names the fault that a process has to simulate."""
    return orders / f"fault-{name}"


def kind_in(order: Path) -> str:
    """The kind of fault that an order names. Empty if there is no order."""
    try:
        return order.read_text()
    except OSError:
        return ""


def jump_on_orders(orders: Path, name: str) -> None:
    """Patch this process's wall clock to be an hour ahead while a clock fault is ordered."""
    order = order_for(orders, name)

    def time_s() -> float:
        ahead_s = CLOCK_JUMP_S if kind_in(order) in ("clock", "clock_syncer") else 0.0
        return _true_time_s() + ahead_s

    time.time = time_s
    time.time_ns = lambda: int(time_s() * 1e9)
