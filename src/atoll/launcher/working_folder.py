"""Packs the user's working folder, which `atoll up` uploads to every remote machine.

The archive has all files that Git doesn't ignore. Outside a repository, `.gitignore` files are
applied in the same way. There are two exceptions:

* Python environments, invites and Atoll's run folders are never uploaded. They are large, or
  secret.
* `.env` files, private keys and folders that `atoll down` has fetched are only uploaded if one of
  the user's training or setup commands names them.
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
from atoll.core.wording import printable

MAX_BYTES = 500 * 10**6
"""The size limit of the uploaded files together, before compression."""
ORIGIN = "atoll.json"
"""The file in an exported model or an output folder that says which run it came from."""
ENVIRONMENTS = ("pyvenv.cfg", "conda-meta")
"""The names by which a virtualenv and a conda environment are recognized."""
EXCLUSION_FILES = (INVITE, ORIGIN, *ENVIRONMENTS)
"""A folder that contains one of these names isn't uploaded (see `_is_excluded_folder`)."""
ENV_FILE = re.compile(r"\.env(\..+)?")
_PRIVATE_KEY = re.compile(
    rb"-----BEGIN [A-Z0-9 ]*PRIVATE KEY[A-Z ]*-----[\s\\]|PuTTY-User-Key-File-"
)
SEARCHED_BYTES = 1 << 15
"""How much of each file's beginning is searched for a key."""


class PackedFolder(NamedTuple):
    """The working folder, ready for uploading."""

    packed: bytes
    """The contents of a .tgz file."""
    withheld: list[Path]
    """The `.env` files and keys that were left out, so that the user can be told."""


def pack_working_folder(folder: Path, commands: str = "") -> PackedFolder:
    """Pack `folder` for uploading. Raises SettingsError if it is too large, or if Git fails.

    `commands` is the text of all training and setup commands, which is searched for file names.
    """
    ignored = _ignored_in(folder)
    named = {Path(word.strip("'\"`)]")) for word in re.split(r"[\s=:,;&|<>(\[]+", commands)}
    sizes: dict[Path, int] = {}  # of the files to upload
    withheld = []
    for path in _files_in(folder, skipped_folders=ignored, named=named):
        is_env_file = bool(ENV_FILE.fullmatch(path.name))  # it can be named even if Git ignores it
        if folder / path in ignored and not is_env_file:
            continue
        if path not in named and (is_env_file or _has_private_key(folder / path)):
            withheld.append(path)
        else:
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
    return PackedFolder(packed.getvalue(), withheld)


def _has_private_key(path: Path) -> bool:
    """By its contents, because the key may be for a machine that isn't in this run."""
    if path.is_symlink():
        return False
    with path.open("rb") as file:
        return _PRIVATE_KEY.search(file.read(SEARCHED_BYTES)) is not None


def _ignored_in(root: Path) -> set[Path]:
    """The files and folders under `root` that Git ignores, or would ignore in a repository.

    Git is asked first, because only Git knows all rules, such as the user's global ones.
    """
    is_in_repository = any((folder / ".git").exists() for folder in (root, *root.parents))
    if not is_in_repository or shutil.which("git") is None:
        return set(_listed_in_gitignores(root, {}))
    arguments = ["ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory"]
    listing = subprocess.run(["git", *arguments], cwd=root, capture_output=True, check=False)
    if listing.returncode != 0:
        raise SettingsError(
            f"Git can't say which files in {root} it ignores, so none were uploaded: "
            f"{printable(os.fsdecode(listing.stderr).strip())}. Make `git status` work there"
        )
    names = filter(None, listing.stdout.split(b"\0"))
    # If an outer repository ignores the whole working folder, Git lists `root` itself.
    return {root / os.fsdecode(name) for name in names} - {root}


def _listed_in_gitignores(folder: Path, outer: Mapping[Path, GitIgnoreSpec]) -> Iterator[Path]:
    """Yield the paths under `folder` that `.gitignore` files match.

    `outer` has the rules of the parent folders, outermost first.
    """
    specs = dict(outer)
    file = folder / ".gitignore"
    if file.is_file():
        lines = os.fsdecode(file.read_bytes()).splitlines()
        specs[folder] = GitIgnoreSpec.from_lines(filter(_is_valid_pattern, lines))
    for path in folder.iterdir():
        is_folder = path.is_dir() and not path.is_symlink()
        is_listed = False
        for base, spec in specs.items():  # the innermost file has the last word
            name = path.relative_to(base).as_posix() + ("/" if is_folder else "")
            # True if a rule lists it, False if a `!` rule exempts it, and None if no rule matches.
            is_match = spec.check_file(name).include
            if is_match is not None:
                is_listed = is_match
        if is_listed:
            yield path
        elif is_folder and os.access(path, os.R_OK):
            # Skip only the folders that are excluded even if a command names them.
            is_never_uploaded = _is_excluded_folder(path, is_named=True)
            if not is_never_uploaded:
                yield from _listed_in_gitignores(path, specs)


def _is_valid_pattern(line: str) -> bool:
    """Like Git, skip the others. The file may be among those that a site has written."""
    try:
        GitIgnoreSpec.from_lines([line])
    except (ValueError, re.error):
        return False
    return True


def _files_in(
    root: Path, skipped_folders: Collection[Path], named: Collection[Path]
) -> Iterator[Path]:
    """Yield the files and symbolic links under `root`, as relative paths.

    The walk doesn't enter `skipped_folders` or excluded folders. `named` has the relative paths
    that the commands mention.
    """
    for folder, folders, files in os.walk(root):
        paths = [Path(folder, name) for name in (*folders, *files)]
        kept = [
            path
            for path in paths
            if path.name not in (".git", ".atoll", "__pycache__")
            and path.suffix != ".invite"
            and not _is_excluded_folder(path, is_named=path.relative_to(root) in named)
        ]
        # `os.walk` only enters the folders that remain in its list.
        folders[:] = [
            path.name for path in kept if path.name in folders and path not in skipped_folders
        ]
        yield from (path.relative_to(root) for path in kept if path.is_symlink() or path.is_file())


def _is_excluded_folder(path: Path, is_named: bool) -> bool:
    """Whether `path` is a Python environment, a run folder, or a folder that Atoll has fetched.

    A fetched model isn't excluded if a command names it, so that a new run can start from it.
    """
    markers = [marker for marker in EXCLUSION_FILES if os.path.lexists(path / marker)]
    if markers == [ORIGIN]:  # a folder that Atoll has fetched
        return not is_named
    return bool(markers)


def _without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    """Remove the local user and group from a tar entry: they mean nothing on another machine."""
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    return entry
