"""The disk operations of a store in a folder, in one place so that tests can make each one fail.

`Disk` provides the individual operations, unbuffered. `write_file` combines them to write a new
file durably.

`write_whole` replaces a text file atomically: if it fails, for example because the disk is full,
the old content is still there.
"""

from __future__ import annotations

import errno
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from atoll.common.store import DiskFailed, DiskFull
from atoll.deleting import delete_file

Buffer = bytes | bytearray | memoryview

_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})


class Disk:
    """Thin wrappers of system calls. They raise `OSError`, which `disk_errors` converts."""

    def create(self, path: Path) -> int:
        """Open a new file with mode 0600. Raises `FileExistsError` if the name is taken."""
        return os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_APPEND, 0o600)

    def write(self, fd: int, data: Buffer) -> None:
        """Append all of `data`."""
        view = memoryview(data).cast("B")
        while view:
            num_written = os.write(fd, view)
            view = view[num_written:]

    def fsync(self, fd: int) -> None:
        """Wait until the file is on the disk itself, not only in the drive's cache."""
        if sys.platform == "darwin":
            import fcntl

            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)  # on macOS, fsync isn't enough
        else:
            os.fsync(fd)

    def close(self, fd: int) -> None:
        """Close a file. This doesn't make it durable."""
        os.close(fd)

    def fsync_file(self, path: Path) -> None:
        """Open the file at this path, and wait until it is on the disk."""
        fd = os.open(path, os.O_RDONLY)
        try:
            self.fsync(fd)
        finally:
            os.close(fd)

    def fsync_dir(self, path: Path) -> None:
        """Flush a folder's directory entries to disk."""
        fd = os.open(path, os.O_RDONLY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def link(self, source: Path, target: Path) -> None:
        """Give a file a second name. Raises `FileExistsError` if that is taken."""
        target.hardlink_to(source)

    def unlink(self, path: Path) -> None:
        """Delete a file."""
        path.unlink()

    def mkdir(self, path: Path) -> None:
        """Create an owner-only folder and any missing parents, unless it already exists."""
        path.mkdir(mode=0o700, parents=True, exist_ok=True)

    def free_bytes(self, path: Path) -> int:
        """The free space on the disk that holds this path."""
        return shutil.disk_usage(path).free


def write_file(disk: Disk, path: Path, data: Buffer) -> None:
    """Write a new file and flush it to disk. Call `fsync_dir` to make its name durable too.

    After an error, this tries to delete the incomplete file.
    """
    fd = disk.create(path)
    try:
        disk.write(fd, data)
        disk.fsync(fd)
    except OSError:
        with suppress(OSError):
            disk.unlink(path)
        raise
    finally:
        with suppress(OSError):
            disk.close(fd)


@contextmanager
def disk_errors(disk: Disk, path: Path, needed_bytes: int = 0) -> Iterator[None]:
    """Turn an `OSError` in this block into `DiskFull` or `DiskFailed`."""
    try:
        yield
    except OSError as error:
        if error.errno in _FULL:
            with read_errors(path):
                free_bytes = disk.free_bytes(path.parent)
            raise DiskFull(path, needed_bytes, free_bytes) from error
        raise DiskFailed(path, error) from error


@contextmanager
def read_errors(path: Path) -> Iterator[None]:
    """Turn an `OSError` in this block into `DiskFailed`."""
    try:
        yield
    except OSError as error:
        raise DiskFailed(path, error) from error


def write_whole(path: Path, text: str) -> None:
    """Write a text file. The old file is replaced only once the new one is fully on disk."""
    new = path.with_name(f".{path.name}.new")
    try:
        with new.open("w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        new.replace(path)
    except OSError:
        with suppress(OSError):
            delete_file(new)
        raise
    Disk().fsync_dir(path.parent)
