"""How many CPU cores, and how much memory and disk space this process may use.

In a container, the operating system reports the whole host's cores and memory, so these functions
also read the container's limits (cgroups).
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

CGROUP = Path("/sys/fs/cgroup")
STATE_SHARE = 1 / 3
"""The share of the syncer's memory for the mergers' state. State that doesn't fit goes to disk."""
UPLOAD_SHARE = 1 / 3
"""The share of the syncer's memory for uploads that are waiting to be merged."""


def num_cores() -> int:
    """The number of cores that this process may use, given its CPU affinity and its quota."""
    found = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    with suppress(OSError, ValueError):
        quota, period = map(int, (CGROUP / "cpu.max").read_text().split())
        return max(1, min(found or 1, quota // period))
    return found or 1


def memory_bytes() -> int:
    """The machine's physical memory, or the container's limit if that is lower."""
    found = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    for name in ("memory.max", "memory/memory.limit_in_bytes"):
        with suppress(OSError, ValueError):
            found = min(found, int((CGROUP / name).read_text()))
    return found


def free_memory_bytes() -> int:
    """The memory that is still free, counting caches as free.

    If the operating system doesn't report that, this returns `memory_bytes()`.
    """
    found = memory_bytes()
    with suppress(OSError, LookupError, ValueError):
        if found < os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"):  # in a container
            found -= _read_counters(CGROUP / "memory.stat")["anon"]
    with suppress(OSError, LookupError, ValueError):
        found = min(found, 1024 * _read_counters(Path("/proc/meminfo"))["MemAvailable:"])
    return found


def nearest_existing(path: Path) -> Path:
    """The path itself if it exists, otherwise its nearest ancestor that does."""
    path = path.absolute()
    return next(folder for folder in (path, *path.parents) if os.access(folder, os.F_OK))


def free_disk_bytes(path: Path) -> int:
    """The free space for a folder, which needn't exist yet."""
    return shutil.disk_usage(nearest_existing(path)).free


def _read_counters(path: Path) -> dict[str, int]:
    """Parse a file whose lines begin with a name and a number, such as /proc/meminfo."""
    return {name: int(value) for name, value, *_ in map(str.split, path.read_text().splitlines())}
