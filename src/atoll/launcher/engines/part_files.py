"""Lists, downloads and deletes the files of a part (the syncer or a site) on another machine.

`atoll down` uses this to fetch the model and the sites' results. It deletes the originals
afterwards, so a download only counts once its SHA-256 digest matches. No local file is overwritten.

The other machine only needs Bash and GNU's tools (`part_files.sh`). So this works even if the setup
command no longer does, and with any version of Atoll.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory
from typing import IO

from atoll.core.wording import printable
from atoll.deleting import REMOTE_NAMES
from atoll.launcher.engines.answers import PartFile, digests_in, files_in
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.shell import Shell
from atoll.launcher.scripts import function_call

CHUNK_BYTES = 1 << 20
RESERVE_BYTES = 5 * 10**9
"""Downloads leave this much of the disk free, or a tenth of the disk if that is less."""
TRUSTED_FOLDERS = frozenset({".git", ".atoll"})
"""Git and Atoll run the commands that they find in folders with these names."""


def spare_bytes(path: Path) -> int:
    """How many bytes may be downloaded to `path`, which doesn't have to exist yet."""
    existing = next(folder for folder in (path, *path.absolute().parents) if folder.exists())
    disk = shutil.disk_usage(existing)
    return max(0, disk.free - min(RESERVE_BYTES, disk.total // 10))


class PartFiles:
    """One part's folder on one machine. Methods raise EngineError."""

    def __init__(self, shell: Shell, name: str) -> None:
        self._shell = shell
        self._name = name
        """The part's name."""

    def new_files(self) -> list[PartFile]:
        """The regular files that were created or changed after the part's first setup."""
        return files_in(self._shell.read(_code_for("list_new_files"), self._name))

    def non_results(self) -> set[PurePosixPath]:
        """The files that belong to Atoll, or to the uploaded working folder and its setup."""
        code = _code_for("list_files_that_are_no_results", REMOTE_NAMES)
        names = self._shell.read(code, self._name).split(b"\0")
        return {PurePosixPath(os.fsdecode(name)) for name in names}

    def has_files_in(self, folder: PurePosixPath) -> bool:
        """Whether this folder exists, and isn't empty. Raises if its disk can't be read."""
        code = _code_for("print_if_not_empty", str(folder))
        return bool(self._shell.run(code, self._name).strip())

    def download(self, targets: Mapping[PartFile, Path]) -> set[PartFile]:
        """Copy each file to its target path, and return the files whose copies are verified.

        This overwrites nothing. A target that already exists counts only if it has the same
        contents. Files in `TRUSTED_FOLDERS` aren't copied.
        """
        targets = {
            file: target
            for file, target in targets.items()
            if TRUSTED_FOLDERS.isdisjoint(name.casefold() for name in file.path.parts)
        }
        if not targets:
            return set()
        paths = [file.path for file in targets]
        code = _code_for("print_digests")
        output = self._shell.run(code, self._name, _names_for_xargs(paths), is_slow=True)
        digests = dict(zip(targets, digests_in(output, len(targets)), strict=True))
        missing = {file: target for file, target in targets.items() if not os.path.lexists(target)}
        try:
            existing = [file for file, target in targets.items() if target.is_file()]
            verified = {file for file in existing if digest_of(targets[file]) == digests[file]}
            return verified | self._copy(missing, digests) if missing else verified
        except OSError as error:  # the machine chooses the names, which may be impossible here
            raise EngineError(f"can't save its files: {printable(str(error))}") from error

    def _copy(
        self, targets: Mapping[PartFile, Path], digests: Mapping[PartFile, str]
    ) -> set[PartFile]:
        """Download files in one stream. Each is moved to its target once it is verified."""
        folder = Path(os.path.commonpath([target.parent for target in targets.values()]))
        num_bytes = sum(file.num_bytes for file in targets)
        if num_bytes > spare_bytes(folder):
            raise EngineError(
                f"{folder} has no room for {num_bytes / 1e6:,.1f} MB: free some space"
            )
        folder.mkdir(parents=True, exist_ok=True)
        code = _code_for("print_contents")
        with (
            TemporaryDirectory(prefix=".atoll-", dir=folder) as drafts,
            self._shell.stream(
                code, self._name, _names_for_xargs(file.path for file in targets)
            ) as output,
        ):
            # The stream has the files' contents back to back. Their listed sizes tell them apart.
            draft = Path(drafts, "draft")
            copied = set()
            for file, target in targets.items():
                _save(output, file, draft)
                if digest_of(draft) != digests[file]:
                    raise EngineError(
                        f"{file.path} has changed or was damaged on its way: try again"
                    )
                # Two files may have the same target: the command's `../a` is saved as `outside/a`,
                # and it may have written an `outside/a` too. Then the first one stays.
                with suppress(FileExistsError, NotADirectoryError):
                    target.parent.mkdir(parents=True, exist_ok=True)
                    if not os.path.lexists(target):
                        draft.rename(target)
                        copied.add(file)
        return copied

    def delete_fetched(self, paths: Iterable[PurePosixPath]) -> None:
        """Delete remote files whose copies are verified, or that the user doesn't want."""
        code = _code_for("delete_fetched_files")
        self._shell.run(code, self._name, _names_for_xargs(paths), is_slow=True)


def _code_for(function: str, *arguments: str) -> str:
    return function_call("part_files.sh", function, *arguments)


def _names_for_xargs(paths: Iterable[PurePosixPath]) -> bytes:
    """Encode paths for `xargs -0`. Without the "./", the name "-" would mean standard input."""
    return b"".join(b"./" + os.fsencode(path) + b"\0" for path in paths)


def _save(output: IO[bytes], file: PartFile, target: Path) -> None:
    """Save the next file of a stream, and flush it to the disk: the original will be deleted."""
    with target.open("wb") as saved:
        for start in range(0, file.num_bytes, CHUNK_BYTES):
            saved.write(output.read(min(CHUNK_BYTES, file.num_bytes - start)))
        saved.flush()
        os.fsync(saved.fileno())
    os.utime(target, (file.modified_s, file.modified_s))


def digest_of(path: Path) -> str:
    """A file's digest, as `sha256sum` prints it."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
