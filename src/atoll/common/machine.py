"""How many CPU cores, and how much memory and disk space this process may use.

In a container or a Slurm job, the operating system reports the whole host's cores and memory. So
these functions also read the limits of the process's cgroup and of its ancestors, in the formats of
both cgroup v2 and v1.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import NamedTuple

CGROUP = Path("/sys/fs/cgroup")
PROC = Path("/proc")
STATE_SHARE = 1 / 3
"""The share of the syncer's memory for the mergers' state. State that doesn't fit goes to disk."""
UPLOAD_SHARE = 1 / 3
"""The share of the syncer's memory for uploads that are waiting to be merged."""
IN_MEMORY = ("tmpfs", "ramfs")
"""The file systems whose files take memory."""


class _MemoryLimit(NamedTuple):
    """A cgroup that may use less than the machine's memory."""

    folder: Path
    limit_bytes: int
    used_bytes: int
    """Without the page cache, which the kernel gives up when it has to. Files on tmpfs count."""


def num_cores() -> int:
    """The number of cores that this process may use, given its CPU affinity and its quotas."""
    found = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    limits = [found or 1]
    for folder in _own_cgroups("cpu"):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(OSError, ValueError):  # "max" means no limit, and so does -1
                words = " ".join((folder / name).read_text() for name in names).split()
                quota, period = map(int, words)
                if quota > 0:
                    limits.append(max(1, quota // period))
    return min(limits)


def is_slurm_login_node() -> bool:
    """Whether this machine can submit Slurm jobs, and this process isn't in one."""
    return "SLURM_JOB_ID" not in os.environ and shutil.which("sbatch") is not None


def memory_bytes() -> int:
    """The machine's physical memory, or this process's limit if that is lower."""
    return min([_physical_bytes(), *(limit.limit_bytes for limit in _memory_limits())])


def free_memory_bytes() -> int:
    """The memory that this process can still get, counting caches as free.

    If the operating system doesn't report that, this returns `memory_bytes()`.
    """
    free = [
        _physical_bytes(),
        *(limit.limit_bytes - limit.used_bytes for limit in _memory_limits()),
    ]
    with suppress(OSError, LookupError, ValueError):
        free.append(1024 * _read_counters(PROC / "meminfo")["MemAvailable:"])
    return max(0, min(free))


def memory_id() -> str:
    """A key that is equal in processes that share their memory: they are on the same machine, and
    under the same tightest limit, if there is one.
    """
    tightest = min(_memory_limits(), key=lambda limit: limit.limit_bytes, default=None)
    return _id_on_this_machine("" if tightest is None else tightest.folder.stat().st_ino)


def nearest_existing(path: Path) -> Path:
    """The path itself if it exists, otherwise its nearest ancestor that does."""
    path = path.absolute()
    return next(folder for folder in (path, *path.parents) if os.access(folder, os.F_OK))


def free_disk_bytes(path: Path) -> int:
    """The free space for a folder, which needn't exist yet."""
    return shutil.disk_usage(nearest_existing(path)).free


def disk_id(path: Path) -> str:
    """A key that is equal for folders on the same file system of the same machine."""
    return _id_on_this_machine(nearest_existing(path).stat().st_dev)


def is_in_memory(path: Path) -> bool:
    """Whether a folder's files take memory, as on tmpfs. The folder needn't exist yet."""
    device = nearest_existing(path).stat().st_dev
    with suppress(OSError):
        for line in (PROC / "self/mountinfo").read_text().splitlines():
            mount, _, file_system = line.partition(" - ")
            if mount.split()[2] == f"{os.major(device)}:{os.minor(device)}":
                return file_system.startswith(IN_MEMORY)
    return False


def _id_on_this_machine(what: object) -> str:
    machine = socket.gethostname()
    with suppress(OSError):  # containers on one machine have different host names
        machine = (PROC / "sys/kernel/random/boot_id").read_text()
    return hashlib.sha256(f"{machine} {what}".encode()).hexdigest()[:16]


def _physical_bytes() -> int:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def _memory_limits() -> Iterator[_MemoryLimit]:
    for folder in _own_cgroups("memory"):
        for name in ("memory.max", "memory.limit_in_bytes"):
            with suppress(OSError, ValueError):  # "max" means no limit
                if (limit_bytes := int((folder / name).read_text())) < _physical_bytes():
                    yield _MemoryLimit(folder, limit_bytes, _used_bytes(folder))


def _used_bytes(cgroup: Path) -> int:
    counters: dict[str, int] = {}
    with suppress(OSError, ValueError):
        counters = _read_counters(cgroup / "memory.stat")
    # v2 says "anon", and v1 "rss". v1 only includes the child cgroups in its "total_" counters.
    names = ("anon", "rss", "shmem")
    return sum(counters.get(f"total_{name}", counters.get(name, 0)) for name in names)


def _own_cgroups(controller: str) -> Iterator[Path]:
    """The folders of this process's cgroup and its ancestors. Not all of them exist: a container
    has its own cgroup at the top of the tree.
    """
    roots = {"": CGROUP, controller: CGROUP / controller}  # v2 names no controller
    paths = dict.fromkeys(roots, PurePosixPath())
    with suppress(OSError, ValueError):
        for line in (PROC / "self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            for name in roots.keys() & controllers.split(","):
                paths[name] = PurePosixPath(path.lstrip("/"))
    for name, own in paths.items():
        yield from (roots[name] / path for path in (own, *own.parents))


def _read_counters(path: Path) -> dict[str, int]:
    """Parse a file whose lines begin with a name and a number, such as /proc/meminfo."""
    return {name: int(value) for name, value, *_ in map(str.split, path.read_text().splitlines())}
