"""Creates a folder atomically, such as a run's or a model's, and never overwrites one."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from atoll.common.store.disk import Disk
from atoll.core.settings import SettingsError


def refuse_taken(path: Path, option: str) -> None:
    """Raise SettingsError if the path is in use. The message tells the user to change `option`."""
    if path.is_dir() and not any(path.iterdir()):
        return
    if path.exists() or path.is_symlink():
        raise SettingsError(f"{path} already exists: use another folder with {option}")


@contextmanager
def atomic_folder(path: Path, option: str) -> Iterator[Path]:
    """Create the folder `path` atomically.

    Yields a temporary folder, which is synced to disk and renamed to `path` if the block ends
    without an error. `option` is the command-line option that error messages tell the user to
    change.
    """
    refuse_taken(path, option)
    disk = Disk()
    target = Path(os.path.abspath(path))  # noqa: PTH100  # don't resolve symlinks
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        drafts = TemporaryDirectory(prefix=f".{target.name}-", dir=target.parent)
    except OSError as error:
        raise SettingsError(f"can't write next to {path}: {error.strerror}") from error
    with drafts:
        temporary = Path(drafts.name, target.name)
        temporary.mkdir()
        yield temporary
        for written in (*temporary.rglob("*"), temporary):
            if written.is_dir():
                disk.fsync_dir(written)
            else:
                disk.fsync_file(written)
        refuse_taken(path, option)
        temporary.rename(target)
    disk.fsync_dir(target.parent)
