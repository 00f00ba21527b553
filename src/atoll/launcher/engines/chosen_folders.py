"""Keeps track of the parts that the user has put in a folder of their choice on one machine.

A *part* of a run (the syncer or a site) normally has its files in `~/.atoll/RUN/PART`. The user may
choose a `folder` for it, such as `/data` on a larger disk. Then the files are in
`/data/atoll-RUN-PART`, and `~/.atoll/RUN/PART` is a link to that folder.

A rented machine may come back with an empty home folder, while that disk is intact. So the choice
is recorded on the machine that runs `atoll up`, and `Shell` restores the links before each command.
"""

from __future__ import annotations

from collections.abc import Iterator

from atoll.common.store.disk import write_whole
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.scripts import function_call


class ChosenFolders:
    """The folders that the user has chosen for a run's parts on the machine `login`."""

    def __init__(self, login: str, run_name: str, run_folder: RunFolder) -> None:
        self._run_name = run_name
        self._run_folder = run_folder
        self._records = run_folder.chosen_folders / f"at-{login}"
        """A local folder. For each part with a choice, the file PART.folder has the chosen path."""

    def record(self, part_name: str, chosen: str) -> None:
        """Remember that the part's files belong inside the folder `chosen`."""
        self._records.mkdir(parents=True, exist_ok=True)
        write_whole(self._records / f"{part_name}.folder", chosen)

    def recorded(self) -> list[str]:
        """The chosen folders of all parts on this machine, in a fixed order."""
        records = sorted(self._records.glob("*.folder"))
        return [record.read_text(encoding="utf-8") for record in records]

    def candidates(self, part_name: str, chosen: str) -> list[str]:
        """The part's own folder inside `chosen`, and a fallback in case another run has it."""
        # The scripts resolve relative paths from the home folder.
        preferred = f"{chosen.removeprefix('~/')}/atoll-{self._run_name}-{part_name}"
        return [preferred, f"{preferred}-{self._run_folder.run_id}"]

    def code_to_restore_links(self) -> Iterator[str]:
        """For each recorded part, Bash code that restores its link if it is missing."""
        for record in self._records.glob("*.folder"):
            part_name = record.stem
            candidates = self.candidates(part_name, record.read_text(encoding="utf-8"))
            pattern = stamp_pattern(self._run_folder.run_ids)
            yield function_call("folders.sh", "restore_link", part_name, pattern, *candidates)


def stamp_pattern(run_ids: list[str]) -> str:
    """A regular expression that tells this run's folders from those of a run with the same name.

    Each part's folder has a file `stamp`, whose text begins with the ID of its run. `run_ids` has
    all IDs that this run has had.
    """
    return f"^({'|'.join(run_ids)})-"
