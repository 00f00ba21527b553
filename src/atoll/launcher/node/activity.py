"""Tells a command that hangs from one that is saving, uploading or printing results.

Linux counts the bytes that each process has written, and that each TCP connection has sent. If none
of these counts changes, the command isn't producing anything, however much CPU time it uses. The
supervisor reports that, so that `watchdog.py` can stop a command that hangs after the run's end.

The bytes written come from `/proc/PID/io`. That file doesn't count `send` calls, so it would miss
an upload. The bytes sent therefore come from `tcp_connections.py`.

This errs on the side of waiting: a logger's heartbeats count as output, and so does traffic between
the nodes of a site.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import psutil

from atoll.launcher.node.tcp_connections import tcp_connections


def family_of(pid: int) -> list[psutil.Process]:
    """A process and all its descendants, even those in sessions of their own."""
    with suppress(psutil.Error):
        process = psutil.Process(pid)
        return [process, *process.children(recursive=True)]
    return []


class OutputWatch:
    """Tracks when a process or one of its descendants last produced output."""

    def __init__(self, pid: int, now_s: float) -> None:
        self._pid = pid
        self.checked_s = now_s
        """When `idle_s` last counted the output."""
        self._active_s = now_s
        """When the count was last seen to change."""
        self._num_bytes: int | None = None
        """The latest count; None before the first one, or if the system doesn't count."""

    def idle_s(self, now_s: float) -> float:
        """Count the output again, and return for how long the count hasn't changed.

        Always 0 on a system that doesn't count output, such as macOS.
        """
        before = self._num_bytes
        self._num_bytes = _output_bytes(self._pid)
        self.checked_s = now_s
        if self._num_bytes is None or self._num_bytes != before:
            self._active_s = now_s
        return now_s - self._active_s


def _output_bytes(pid: int) -> int | None:
    """The bytes that a process and its descendants have written or sent; None if unknown."""
    if not Path("/proc/self/io").exists():
        return None
    written_bytes = 0
    open_files: set[str] = set()  # a socket appears here as "socket:[INODE]"
    for process in family_of(pid):
        with suppress(psutil.Error, OSError):  # it may have exited meanwhile
            counts = process.io_counters()
            written_bytes += counts.write_chars + counts.write_bytes  # write_bytes includes mmap
            descriptors = Path(f"/proc/{process.pid}/fd").iterdir()
            open_files.update(str(link.readlink()) for link in descriptors)
    try:
        own = [each for each in tcp_connections() if f"socket:[{each.inode}]" in open_files]
    except OSError:
        return None
    # A launcher such as torchrun talks to its workers even while they hang. So leave out the
    # connections that have both ends in this family of processes.
    ends = {(connection.port, connection.peer_port) for connection in own}
    outward = [each for each in own if (each.peer_port, each.port) not in ends]
    return written_bytes + sum(connection.sent_bytes for connection in outward)
