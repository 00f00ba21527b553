"""A store for a run's files (see `Blobs`) in a local folder, or a shared one such as on NFS.

A new file is first written under a temporary name. Then it gets its real name, as a hard link:

    .new/3f9a-17            written and flushed to disk
    log/000000000042        the same file under its real name

This way, readers never see an incomplete file. If several processes write the same name, only one
succeeds, because `link` fails if a name is taken. If a process is killed in between, a file may be
left in `.new`. `remove_leftovers` deletes it.
"""

from __future__ import annotations

import errno
import itertools
import secrets
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from atoll.common.store import UnsuitableStore
from atoll.common.store.disk import Disk, disk_errors, read_errors, write_file
from atoll.common.store.interface import ANY, Body
from atoll.deleting import delete_stored

TEMPORARY = ".new"
_NO_LINKS = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.ENOTSUP, errno.ENOSYS})


class FolderBlobs:
    """A store in a folder. Several threads and processes may use it at once."""

    poll_s = 0.1

    def __init__(self, root: Path, disk: Disk | None = None) -> None:
        self.root = root
        self._disk = disk or Disk()
        self._token = secrets.token_hex(4)
        """Keeps this object's temporary names apart from those of other processes."""
        self._numbers = itertools.count()
        self._known: set[Path] = set()
        """The folders that this object has already made durable."""

    def create(self, name: str, body: Body) -> bool:
        """Write a new file atomically, and flush it to disk. False if its name is taken."""
        path = self.root / name
        temporary = self.root / TEMPORARY / f"{self._token}-{next(self._numbers)}"
        with disk_errors(self._disk, path, len(body)):
            if self._is_linked(path.parent, temporary.parent):
                raise OSError(errno.ELOOP, "a folder of the store is a symbolic link")
            self._make_folder(path.parent)
            self._make_folder(temporary.parent)
            write_file(self._disk, temporary, body)
            try:
                is_mine = self._link(temporary, path)
            finally:
                with suppress(OSError):
                    self._disk.unlink(temporary)
            # Sync even if another process won, because the caller now relies on that file.
            self._disk.fsync_dir(path.parent)
        return is_mine

    def get(self, name: str, max_bytes: int = ANY) -> bytes | None:
        """Read a file. None if it doesn't exist; empty if it is too large or not a regular file."""
        path = self.root / name
        with read_errors(path), suppress(FileNotFoundError):
            status = path.lstat()
            is_plain = stat.S_ISREG(status.st_mode) and not self._is_linked(path.parent)
            return path.read_bytes() if is_plain and status.st_size <= max_bytes else b""
        return None

    def names(self, folder: str, after: str = "", most: int = ANY) -> list[str]:
        """The sorted names of the files below a folder that sort after `after`, up to `most`."""
        with read_errors(self.root / folder):
            if self._is_linked(self.root / folder):
                return []
            paths = [path for path in (self.root / folder).rglob("*") if path.is_file()]
        names = (path.relative_to(self.root).as_posix() for path in paths)
        return sorted(name for name in names if name > after)[:most]

    def delete(self, names: Iterable[str]) -> None:
        """Delete files, ignoring any that are gone already."""
        for name in names:
            path = self.root / name
            with disk_errors(self._disk, path), suppress(FileNotFoundError):
                if not self._is_linked(path.parent):
                    self._disk.unlink(path)

    def free_bytes(self) -> int:
        """The free space on this folder's disk."""
        with read_errors(self.root):
            return self._disk.free_bytes(self.root)

    def remove_leftovers(self) -> None:
        """Delete temporary files left by killed processes.

        Only the syncer that owns the run may do this, because it also deletes files being written.
        """
        delete_stored(self, self.names(TEMPORARY))

    def _is_linked(self, *folders: Path) -> bool:
        """Whether the root, or a step from there to one of these folders, is a symbolic link. In a
        shared folder, another machine could lead this one to any of its files with that.
        """
        depth = len(self.root.parts)
        steps = (step for folder in folders for step in (folder, *folder.parents))
        return any(len(step.parts) >= depth and step.is_symlink() for step in steps)

    def _link(self, temporary: Path, path: Path) -> bool:
        """Give a temporary file its real name. False if another writer has taken that name."""
        try:
            self._disk.link(temporary, path)
        except FileExistsError:
            # NFS may lose the reply and retry, in which case the existing link is our own.
            return path.samefile(temporary)
        except OSError as error:
            if error.errno in _NO_LINKS:
                raise UnsuitableStore(
                    f"the file system of {self.root} has no hard links, which a run needs: use a "
                    "local disk or NFS"
                ) from error
            raise
        return True

    def _make_folder(self, folder: Path) -> None:
        """Create a folder, and flush its directory entry to disk. Otherwise a power loss could
        delete the folder with all its files.
        """
        if folder in self._known:
            return
        if self._known and not self.root.exists():
            # Perhaps a share was unmounted. A new folder in its place would look like an empty run.
            raise FileNotFoundError(errno.ENOENT, "the run's folder has disappeared", self.root)
        missing = [path for path in (folder, *folder.parents) if not path.exists()]
        self._disk.mkdir(folder)
        for created in reversed(missing):
            self._disk.fsync_dir(created.parent)
        self._known.add(folder)
