"""The files in a part's folder on another machine: lists them, downloads them, or moves them away.

This only needs Bash and GNU's tools there. So it works when the setup command no longer does, and
with any version of Atoll.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Mapping
from pathlib import Path, PurePosixPath
from shlex import quote
from typing import IO, NamedTuple

from atoll.launch.engines.calls import EngineError
from atoll.launch.engines.shell import SET_UP, Shell

CHUNK_BYTES = 1 << 20


class PartFile(NamedTuple):
    """A regular file. `path` is relative to the part's folder."""

    path: PurePosixPath
    num_bytes: int
    modified_s: float


class PartFiles:
    """One part's folder on one machine. Methods raise EngineError."""

    def __init__(self, shell: Shell, name: str) -> None:
        self._shell, self._name = shell, name

    def listed(self) -> list[PartFile]:
        """The files that were created or changed after the part's first setup."""
        # The time of a file's last change can't be set back, unlike that of its contents.
        code = f"""[ -d "$part" ] || exit 0; cd "$part" || exit
            [ ! -e {SET_UP} ] || newer='-cnewer {SET_UP}'
            find . -type f $newer -printf '%s %T@ %P\\0'"""
        with self._shell.stream(code, self._name) as output:
            rows = output.read().split(b"\0")[:-1]
        files = []
        for row in rows:
            size, modified_s, name = os.fsdecode(row).split(" ", 2)
            path = PurePosixPath(name)
            if path.is_absolute() or ".." in path.parts:  # it would be saved outside our folder
                raise EngineError(f"{self._shell.login} has listed {name!r}, which isn't ours")
            files.append(PartFile(path, int(size), float(modified_s)))
        return sorted(files)

    def has_files_in(self, folder: PurePosixPath) -> bool:
        """Whether this folder exists, and isn't empty."""
        code = f'ls -A "$part"/{quote(str(folder))} 2>/dev/null | head -n 1'
        return bool(self._shell.run(code, self._name))

    def download(self, targets: Mapping[PartFile, Path]) -> None:
        """Copy files to this machine, and verify them. Those that are here already are skipped."""
        if not targets:
            return
        code = 'cd "$part" && xargs -0 sha256sum --'
        lines = self._shell.run(code, self._name, _paths(targets), is_slow=True).split("\n")[:-1]
        # A line begins with a backslash if the file's name has one, or a line break.
        digests = dict(zip(targets, (line.lstrip("\\")[:64] for line in lines), strict=True))
        due = [file for file, target in targets.items() if _digest(target) != digests[file]]
        if not due:
            return
        code = 'cd "$part" && xargs -0 cat --'
        with self._shell.stream(code, self._name, _paths(due)) as output:
            for file in due:
                _save(output, file, targets[file])
        for file in due:
            if _digest(targets[file]) != digests[file]:
                targets[file].unlink()
                raise EngineError(f"{file.path} has changed or was damaged on its way: try again")

    def move_away(self, targets: Mapping[PartFile, PurePosixPath], stem: str) -> str:
        """Move files to these paths in a new folder on their machine, and return that folder."""
        pairs = [os.fsencode(path) for file in targets for path in (file.path, targets[file])]
        # A part with a `folder` of its own is a link. Its files stay on that disk.
        code = f"""[ -L "$part" ] && beside=$(dirname "$(readlink "$part")") || beside=$HOME
            new=$(mktemp -d "$beside"/{quote(stem)}-XXXX) || exit
            while IFS= read -rd '' from && IFS= read -rd '' to; do
                to=$new/$to
                mkdir -p "${{to%/*}}" && mv "$part/$from" "$to" || exit
            done
            echo "$new" """
        data = b"".join(path + b"\0" for path in pairs)
        return self._shell.run(code, self._name, data, is_slow=True).strip()


def _paths(files: Iterable[PartFile]) -> bytes:
    return b"".join(os.fsencode(file.path) + b"\0" for file in files)


def _save(output: IO[bytes], file: PartFile, target: Path) -> None:
    """Save the next file of a stream, and flush it to the disk: the original will be deleted."""
    target.parent.mkdir(parents=True, exist_ok=True)
    with target.open("wb") as saved:
        for start in range(0, file.num_bytes, CHUNK_BYTES):
            saved.write(output.read(min(CHUNK_BYTES, file.num_bytes - start)))
        saved.flush()
        os.fsync(saved.fileno())
    os.utime(target, (file.modified_s, file.modified_s))


def _digest(path: Path) -> str | None:
    try:
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except FileNotFoundError:
        return None
