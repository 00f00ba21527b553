"""Reads and writes files that contain secrets: invites, the run's secret and its TLS key.

As with SSH keys, these files are created with mode 0600, and are refused if others can read them.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from atoll.common.protocol import AccessError
from atoll.deleting import delete_file

OWNER_ONLY = 0o600
MAX_BYTES = 1 << 20
T = TypeVar("T")


def write_private(path: Path, data: bytes) -> None:
    """Write a new file that only its owner can read. Raises AccessError if it exists."""
    try:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, OWNER_ONLY)
    except FileExistsError:
        raise AccessError(f"{path} already exists: remove it, or use another file") from None
    except OSError as error:
        raise AccessError(f"can't write {path}: {error.strerror}") from error
    try:
        with os.fdopen(fd, "wb") as file:
            os.fchmod(fd, OWNER_ONLY)  # the umask may have removed a permission
            file.write(data)
            file.flush()
            os.fsync(fd)
    except OSError as error:
        delete_file(path)  # otherwise the next try would find that it already exists
        raise AccessError(f"can't write {path}: {error.strerror}") from error


def replace_private(path: Path, data: bytes) -> None:
    """Like `write_private`, but replace the file if it exists. Readers never see half of it."""
    new = path.with_name(f"{path.name}.new")
    delete_file(new)  # left behind by a crash
    write_private(new, data)
    new.replace(path)


def read_private(path: Path, check: Callable[[bytes], T]) -> T:
    """Read a file, and parse it with `check`. Raises AccessError if others can read the file.

    Parsing comes first. Otherwise, users who pass the wrong file would be told to `chmod` it.
    """
    # Take the mode from the open file, so nobody can swap the file between the read and the check.
    try:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            data = file.read(MAX_BYTES + 1)
    except PermissionError as error:
        raise AccessError(
            f"can't read {path}: it belongs to another user. Use `chown`; for a Kubernetes "
            "Secret, remove `defaultMode`"
        ) from error
    except OSError as error:
        raise AccessError(f"can't read {path}: {error.strerror}") from error
    if len(data) > MAX_BYTES:
        raise AccessError(f"{path} is too large to be an Atoll file")
    found = check(data)
    refuse_if_open(path, status)
    return found


def refuse_if_open(path: Path, status: os.stat_result) -> None:
    """Raise AccessError if the group or others have any permissions on this file.

    On a read-only mount, such as a Kubernetes or Docker secret, the mode says nothing: whoever made
    the mount chose who sees it, and the user couldn't change the mode anyway.
    """
    mode = stat.S_IMODE(status.st_mode)
    if mode & 0o077 and not os.statvfs(path).f_flag & os.ST_RDONLY:
        raise AccessError(
            f"others can read {path}, which contains a secret (mode {mode:04o}); fix: "
            f"chmod 600 {path}"
        )
