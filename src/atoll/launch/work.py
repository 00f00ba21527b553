"""Packs the working folder, to be copied to the sites.

In a Git repository that means all files that Git doesn't ignore. Python environments, the folders
of runs, and exported models are always left out: they are large, or contain a run's keys.
"""

from __future__ import annotations

import io
import os
import subprocess
import tarfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from atoll.control.access.invite import INVITE
from atoll.core.settings import SettingsError

MAX_BYTES = 500 * 10**6
MARKERS = (INVITE, "pyvenv.cfg", "conda-meta", "atoll.json")
"""A folder that contains one of these is left out."""


def pack_work(folder: Path) -> bytes:
    """The folder as a .tgz file. Raises SettingsError if it is too large."""
    sizes = {path: (folder / path).lstat().st_size for path in _files_in(folder)}
    if sum(sizes.values()) > MAX_BYTES:
        raise SettingsError(
            f"the working folder {folder} has over {MAX_BYTES // 10**6} MB, and its largest file "
            f"is {max(sizes, key=sizes.__getitem__)}: list data and models in .gitignore, or move "
            "them away, and let the setup command download them"
        )
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz", compresslevel=3) as tar:
        for path in sorted(sizes):
            tar.add(folder / path, str(path), recursive=False, filter=_without_owner)
    return packed.getvalue()


def pack_private(files: Mapping[str, bytes]) -> bytes:
    """A tar file of files that only their owner can read."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for name, body in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(body), 0o600
            tar.addfile(entry, io.BytesIO(body))
    return packed.getvalue()


def _files_in(root: Path) -> Iterator[Path]:
    ignored = set()
    with suppress(OSError):  # there may be no git
        git = [
            "git",
            "ls-files",
            "-z",
            "--others",
            "--ignored",
            "--exclude-standard",
            "--directory",
        ]
        listed = subprocess.run(git, cwd=root, capture_output=True, check=False).stdout
        ignored = {root / os.fsdecode(each) for each in listed.split(b"\0") if each} - {root}
    for folder, folders, files in os.walk(root):
        paths = [Path(folder, name) for name in (*folders, *files)]
        kept = [
            path
            for path in paths
            if path not in ignored
            and path.name not in (".git", ".atoll", "__pycache__")
            and path.suffix != ".invite"
            and not any(os.path.lexists(path / marker) for marker in MARKERS)
        ]
        folders[:] = [path.name for path in kept if path.name in folders]
        yield from (path.relative_to(root) for path in kept if path.is_symlink() or path.is_file())


def _without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    return entry
