"""Packs the working folder, to be copied to the sites.

That means all files that Git doesn't ignore, or wouldn't if this were a repository. Python
environments and the folders of runs are always left out: they are large, or contain a run's keys.
So are `.env` files and what `atoll down` has fetched, unless a command or the setup names them.
"""

from __future__ import annotations

import io
import os
import re
import shutil
import subprocess
import tarfile
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from pathspec import GitIgnoreSpec

from atoll.common.protocol.invite import INVITE
from atoll.core.settings import SettingsError

MAX_BYTES = 500 * 10**6
ORIGIN = "atoll.json"
"""Says which run a model or an output folder is from."""
ENVIRONMENTS = ("pyvenv.cfg", "conda-meta")
MARKERS = (INVITE, ORIGIN, *ENVIRONMENTS)
"""A folder that contains one of these is left out."""
ENV_FILE = re.compile(r"\.env(\..+)?")


class PackedWork(NamedTuple):
    """The working folder as a .tgz file, and the `.env` files that aren't in it."""

    packed: bytes
    withheld: list[Path]


def pack_working_folder(folder: Path, commands: str = "") -> PackedWork:
    """Pack the folder for sites that run `commands`. Raises SettingsError if it is too large."""
    ignored, words = _ignored_in(folder), re.findall(r"[\w./-]+", commands)
    named = {Path(word) for word in words}
    sizes, withheld = {}, []
    for path in _files_in(folder, ignored, named):
        if ENV_FILE.fullmatch(path.name) and path not in named:
            withheld.append(path)
        elif folder / path not in ignored or ENV_FILE.fullmatch(path.name):
            sizes[path] = (folder / path).lstat().st_size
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
    return PackedWork(packed.getvalue(), withheld)


def pack_private(files: Mapping[str, bytes]) -> bytes:
    """A tar file of files that only their owner can read."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for name, body in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(body), 0o600
            tar.addfile(entry, io.BytesIO(body))
    return packed.getvalue()


def _ignored_in(root: Path) -> set[Path]:
    """What Git ignores, or would ignore. In a repository, only Git knows all the rules."""
    if shutil.which("git") is not None:
        ask = ["ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory"]
        done = subprocess.run(["git", *ask], cwd=root, capture_output=True, check=False)
        if done.returncode == 0:
            return {root / os.fsdecode(name) for name in done.stdout.split(b"\0") if name} - {root}
    return set(_listed_in_gitignores(root, {}))


def _listed_in_gitignores(folder: Path, outer: Mapping[Path, GitIgnoreSpec]) -> Iterator[Path]:
    """What the `.gitignore` files list. `outer` has those of the folders around this one."""
    specs = dict(outer)
    file = folder / ".gitignore"
    if file.is_file():
        specs[folder] = GitIgnoreSpec.from_lines(os.fsdecode(file.read_bytes()).splitlines())
    for path in folder.iterdir():
        is_folder = path.is_dir() and not path.is_symlink()
        is_listed = False
        for base, spec in specs.items():  # the innermost file has the last word
            name = path.relative_to(base).as_posix() + ("/" if is_folder else "")
            answer = spec.check_file(name).include
            if answer is not None:
                is_listed = answer
        if is_listed:
            yield path
        elif is_folder and os.access(path, os.R_OK) and not _is_left_out(path, is_named=True):
            yield from _listed_in_gitignores(path, specs)


def _files_in(root: Path, skipped: Collection[Path], named: Collection[Path]) -> Iterator[Path]:
    """All files, except in the `skipped` folders and in those that are always left out."""
    for folder, folders, files in os.walk(root):
        paths = [Path(folder, name) for name in (*folders, *files)]
        kept = [
            path
            for path in paths
            if path.name not in (".git", ".atoll", "__pycache__")
            and path.suffix != ".invite"
            and not _is_left_out(path, is_named=path.relative_to(root) in named)
        ]
        folders[:] = [path.name for path in kept if path.name in folders and path not in skipped]
        yield from (path.relative_to(root) for path in kept if path.is_symlink() or path.is_file())


def _is_left_out(path: Path, is_named: bool) -> bool:
    """A fetched model travels if the command names it, so that a new run can start from it."""
    markers = [marker for marker in MARKERS if os.path.lexists(path / marker)]
    return bool(markers) and not (is_named and markers == [ORIGIN])


def _without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    return entry
