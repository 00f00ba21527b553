"""A disk that fails on purpose.

It counts the operations that change something. At the n-th it can crash (`Crashed`, in the middle
of a write) or raise an error. It can also be full, or have no hard links. `lose_power` undoes
everything that was not fsynced. Data is written to a real directory, without fsync.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from atoll.common.store.disk import Buffer, Disk

NEVER = 1 << 62
UNLIMITED_BYTES = 1 << 62
GARBAGE = b"\xa5"


class Crashed(BaseException):
    """The process died. The store must not catch this. Later operations raise it again."""


@dataclass
class Faults:
    """What goes wrong, and at which operation, counted from 1."""

    crash_at: int = NEVER
    error_at: int = NEVER
    error_code: int = errno.EIO
    room_bytes: int = UNLIMITED_BYTES
    hard_links: bool = True


@dataclass
class _File:
    path: Path
    size_bytes: int = 0
    synced_bytes: int = 0


@dataclass
class FaultyDisk(Disk):
    """Writes to the real disk, but fails as `faults` says. `graveyard` keeps deleted files."""

    graveyard: Path
    faults: Faults = field(default_factory=Faults)
    num_operations: int = 0
    operations: list[str] = field(default_factory=list)
    _real: Disk = field(default_factory=Disk)
    _open: dict[int, _File] = field(default_factory=dict)
    _files: dict[Path, _File] = field(default_factory=dict)
    _undo: list[tuple[Path, Callable[[], None]]] = field(default_factory=list)

    def create(self, path: Path) -> int:
        """Create a file. A power loss removes it again unless the directory was synced."""
        self._step(f"create {path.name}")
        fd = self._real.create(path)
        self._open[fd] = self._files[path] = _File(path)
        self._undo.append((path.parent, lambda: path.unlink(missing_ok=True)))
        return fd

    def write(self, fd: int, data: Buffer) -> None:
        """Write the data: half of it at a crash or error, and only what fits on a full disk."""
        view = memoryview(data).cast("B")
        has_crashed = self.num_operations >= self.faults.crash_at
        try:
            self._step("write")
        except (Crashed, OSError):
            if not has_crashed:
                self._append(fd, view[: len(view) // 2])
            raise
        room_bytes = self.faults.room_bytes
        self._append(fd, view[: max(room_bytes, 0)])
        if len(view) > room_bytes:
            raise OSError(errno.ENOSPC, "no space left (on purpose)")

    def fsync(self, fd: int) -> None:
        """What was written so far will survive a power loss."""
        self._step("fsync")
        file = self._open[fd]
        file.synced_bytes = file.size_bytes

    def fsync_file(self, path: Path) -> None:
        self._step(f"fsync_file {path.name}")
        file = self._files.get(path, _File(path))
        file.synced_bytes = file.size_bytes

    def close(self, fd: int) -> None:
        """Close the file. This isn't counted, and works after a crash too."""
        self._open.pop(fd)
        self._real.close(fd)

    def fsync_dir(self, path: Path) -> None:
        """Names in this directory will survive a power loss."""
        self._step(f"fsync_dir {path.name}")
        self._undo = [(parent, undo) for parent, undo in self._undo if parent != path]

    def link(self, source: Path, target: Path) -> None:
        """Create a hard link, or raise an error if `faults` allows none."""
        self._step(f"link {target.name}")
        if not self.faults.hard_links:
            raise OSError(errno.EOPNOTSUPP, "no hard links (on purpose)")
        self._real.link(source, target)
        self._undo.append((target.parent, lambda: target.unlink(missing_ok=True)))

    def unlink(self, path: Path) -> None:
        """Move the file to the graveyard, so that a power loss can bring it back."""
        self._step(f"unlink {path.name}")
        self.graveyard.mkdir(exist_ok=True)
        aside = self.graveyard / f"{self.num_operations}-{path.name}"
        path.rename(aside)
        if aside.stat().st_nlink == 1:  # else its bytes stay under another name
            self.faults.room_bytes += aside.stat().st_size
        self._undo.append((path.parent, lambda: self._bring_back(aside, path)))

    def mkdir(self, path: Path) -> None:
        """Create a directory. A power loss removes its files, but leaves the directory."""
        self._step(f"mkdir {path.name}")
        self._real.mkdir(path)

    def free_bytes(self, path: Path) -> int:
        """The free space, at most `room_bytes`."""
        return min(self.faults.room_bytes, self._real.free_bytes(path))

    def give_back_descriptors(self) -> None:
        """Close all files, as the kernel does when a process dies."""
        for fd in list(self._open):
            self.close(fd)

    def lose_power(self, unsynced: str) -> None:
        """Undo all unsynced changes of names. Unsynced bytes are `lost` or become `garbage`."""
        assert unsynced in {"lost", "garbage"}
        self.give_back_descriptors()
        for file in self._files.values():
            if file.path.exists() and file.size_bytes > file.synced_bytes:
                os.truncate(file.path, file.synced_bytes)
                if unsynced == "garbage":
                    with file.path.open("ab") as stream:
                        stream.write(GARBAGE * (file.size_bytes - file.synced_bytes))
        for _, undo in reversed(self._undo):
            undo()
        self._undo.clear()

    def _step(self, what: str) -> None:
        if self.num_operations >= self.faults.crash_at:
            raise Crashed(f"after the crash: {what}")
        self.num_operations += 1
        self.operations.append(what)
        if self.num_operations == self.faults.crash_at:
            raise Crashed(f"at operation {self.num_operations}: {what}")
        if self.num_operations == self.faults.error_at:
            raise OSError(self.faults.error_code, f"{what} refused (on purpose)")

    def _append(self, fd: int, view: memoryview) -> None:
        self._real.write(fd, view)
        self._open[fd].size_bytes += len(view)
        self.faults.room_bytes -= len(view)

    def _bring_back(self, aside: Path, path: Path) -> None:
        if aside.exists() and not path.exists():
            aside.rename(path)
