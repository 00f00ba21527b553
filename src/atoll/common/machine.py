"""How many cores, and how much memory and disk this process may use, also in a container."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

CGROUP = Path("/sys/fs/cgroup")
STATE_SHARE = 1 / 3
"""The share of memory for the mergers' state. The rest of that goes to disk."""
UPLOAD_SHARE = 1 / 3
"""The share of memory for uploads."""


def num_cores() -> int:
    """The usable cores."""
    found = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    with suppress(OSError, ValueError):
        quota, period = map(int, (CGROUP / "cpu.max").read_text().split())
        return max(1, min(found or 1, quota // period))
    return found or 1


def memory_bytes() -> int:
    """The usable memory."""
    found = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    for name in ("memory.max", "memory/memory.limit_in_bytes"):
        with suppress(OSError, ValueError):
            found = min(found, int((CGROUP / name).read_text()))
    return found


def free_memory_bytes() -> int:
    """The memory that is still free, counting caches as free. All of it if the OS doesn't say."""
    found = memory_bytes()
    with suppress(OSError, LookupError, ValueError):
        if found < os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"):  # in a container
            found -= _figures(CGROUP / "memory.stat")["anon"]
    with suppress(OSError, LookupError, ValueError):
        found = min(found, 1024 * _figures(Path("/proc/meminfo"))["MemAvailable:"])
    return found


def nearest_existing(path: Path) -> Path:
    """The path itself, or the folder in which it would be created."""
    path = path.absolute()
    return next(folder for folder in (path, *path.parents) if os.access(folder, os.F_OK))


def free_disk_bytes(path: Path) -> int:
    """The free space for a folder, which needn't exist yet."""
    return shutil.disk_usage(nearest_existing(path)).free


def _figures(path: Path) -> dict[str, int]:
    return {name: int(value) for name, value, *_ in map(str.split, path.read_text().splitlines())}
