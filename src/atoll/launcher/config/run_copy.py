"""A copy of the run's folder, which `atoll up` leaves on the run's machines as `run.json`.

The run's folder (`run_folder.py`) is on the machine that has started the run. With a copy, neither
another laptop (`launcher/catch_up.py`) nor a standby syncer (`node/standby.py`) needs that machine.

    the copy in the folder of   has
    the syncer, or a standby    the run's keys, its settings, and where its parts are
    any other site              only the run's IDs, and where the syncer is

A copy has no run file, no SSH options and no event command: those only come from the user.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import msgspec

from atoll.common.protocol.private import replace_private
from atoll.common.store.disk import write_whole
from atoll.deleting import delete_file
from atoll.launcher.config.run_file import read_run_file
from atoll.launcher.config.run_folder import RunFolder

RUN_COPY = "run.json"
_NAME = r"\w[\w@.:-]*"
_is_copied = re.compile(
    r"run\.invite|run\.toml|keys/(secret|tunnel|server\.pem|server\.key)"
    r"|up/(places\.json|left-off\.json|experiment\.json|earlier-account\.json|has-run)"
    r"|up/earlier-(ids|proofs)"
    rf"|up/folders/{_NAME}/{_NAME}\.folder|learners/{_NAME}/(run\.invite|revoked)",
    re.ASCII,
).fullmatch


class RunCopy(msgspec.Struct, frozen=True):
    """The contents of `run.json`. Never print it: it contains the run's keys."""

    run_ids: tuple[str, ...]
    """All IDs that the run has had. Each rescue adds one, and begins a new *generation*."""
    revision: int
    """Rises with each `atoll up`."""
    syncer_place: str
    earlier_proofs: tuple[str, ...]
    """See `RunFolder.proof`."""
    files: dict[str, str] = {}
    """The contents of the folder's files, by their paths."""
    is_standby: bool = False
    """Whether the site that has this copy takes over if the syncer is lost."""

    def __repr__(self) -> str:
        return f"RunCopy{self.version}"

    @property
    def version(self) -> tuple[int, int]:
        """The generation and the revision. Of two copies, the one with the larger pair is newer."""
        return len(self.run_ids), self.revision

    def write_to(self, folder: RunFolder) -> None:
        """Make a run folder agree with this copy. Paths that don't belong in a copy are ignored."""
        files = {name: text for name, text in self.files.items() if _is_copied(name)}
        for path in _copied_files(folder):
            if str(path.relative_to(folder.root)) not in files:
                delete_file(path)
        # The invite is last, because a folder with an invite counts as a complete run.
        for name in sorted(files, key=lambda name: folder.root / name == folder.invite):
            (folder.root / name).parent.mkdir(parents=True, exist_ok=True)
            replace_private(folder.root / name, files[name].encode())
        folder.save_settings(read_run_file(folder.resolved))  # this also makes the subfolders
        write_whole(folder.revision_file, str(self.revision))


def next_copy(folder: RunFolder, syncer_place: str) -> RunCopy:
    """Raise the folder's revision, and return a copy with its files."""
    write_whole(folder.revision_file, str(folder.revision + 1))
    files = {
        str(path.relative_to(folder.root)): path.read_text(encoding="utf-8")
        for path in _copied_files(folder)
    }
    proofs = tuple(folder.earlier_proofs)
    return RunCopy(tuple(folder.run_ids), folder.revision, syncer_place, proofs, files)


def _copied_files(folder: RunFolder) -> Iterator[Path]:
    for pattern in ("run.*", "keys/*", "up/*", "up/folders/*/*", "learners/*/*"):
        for path in list(folder.root.glob(pattern)):
            if _is_copied(str(path.relative_to(folder.root))):
                yield path


def copy_in(raw: bytes) -> RunCopy | None:
    """Parse `run.json`; None if it is empty or invalid."""
    try:
        copy = msgspec.json.decode(raw, type=RunCopy)
    except (msgspec.DecodeError, RecursionError):
        return None
    are_ids_valid = all(re.fullmatch("[0-9a-f]{16}", each) for each in copy.run_ids)
    return copy if copy.run_ids and are_ids_valid else None
