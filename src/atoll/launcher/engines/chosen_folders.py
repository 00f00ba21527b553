"""Keeps track of the parts that the user has put in a folder of their choice on one machine.

A *part* of a run (the syncer or a site) normally has its files in `~/.atoll/RUN/PART`. The user may
choose a `folder` for it, such as `/data` on a larger disk. Then the files are in
`/data/atoll-RUN-PART`, and `~/.atoll/RUN/PART` is a link to that folder.

A rented machine may come back with an empty home folder, while that disk is intact. So the choice
is recorded on the machine that runs `atoll up`, and `Shell` restores the links before each command.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from atoll.launcher.config.launch_record import LaunchRecord
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.scripts import function_call


class ChosenFolders:
    """The folders that the user has chosen for a run's parts on the machine `login`."""

    def __init__(self, login: str, run_name: str, run_folder: RunFolder) -> None:
        self._run_name = run_name
        self._run_folder = run_folder
        self._login = login

    def record(self, part_name: str, chosen: str) -> None:
        """Remember that the part's files belong inside the folder `chosen`."""

        def with_choice(record: LaunchRecord) -> LaunchRecord:
            here = record.chosen_folders.get(self._login, {}) | {part_name: chosen}
            return replace(record, chosen_folders=record.chosen_folders | {self._login: here})

        self._run_folder.update_by(with_choice)

    def recorded(self) -> dict[str, str]:
        """The chosen folders of all parts on this machine, by the part's name, in a fixed order."""
        return self._run_folder.record.chosen_folders.get(self._login, {})

    def candidates(self, part_name: str, chosen: str) -> list[str]:
        """The part's own folder inside `chosen`, and a fallback in case another run has it."""
        # The scripts resolve relative paths from the home folder.
        preferred = f"{chosen.removeprefix('~/')}/atoll-{self._run_name}-{part_name}"
        return [preferred, f"{preferred}-{self._run_folder.run_id}"]

    def code_to_restore_links(self) -> Iterator[str]:
        """For each recorded part, Bash code that restores its link if it is missing."""
        for part_name, chosen in self.recorded().items():
            candidates = self.candidates(part_name, chosen)
            pattern = stamp_pattern(self._run_folder.run_ids)
            yield function_call("folders.sh", "restore_link", part_name, pattern, *candidates)


def stamp_pattern(run_ids: list[str]) -> str:
    """A regular expression that tells this run's folders from those of a run with the same name.

    Each part's folder has a file `stamp`, whose text begins with the ID of its run. `run_ids` has
    all IDs that this run has had.
    """
    return f"^({'|'.join(run_ids)})-"
