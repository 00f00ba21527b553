"""An experiment is a run's commands, code and configs. `atoll up` never ignores a change to them.

Which files a command reads can't be known in advance. So every file of code or settings in the
working folder counts, and any that a command names, except in folders that hold data or results.
Only a file that was there at the start can change: new ones are mostly what the run has written.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from atoll.common.store.disk import write_whole
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SitesFile
from atoll.launcher.working_folder import MARKERS
from atoll.learner.adapter.own_files import is_result

SUFFIXES = (".py", ".sh", ".yaml", ".yml", ".json", ".jsonnet", ".toml", ".cfg", ".ini", ".gin")
RESULT = re.compile(r".*\.(safetensors|bin|pt|pth|ckpt)|events\.out\..*|checkpoint-\d+")
MOST_ENTRIES = 1000
"""A folder with more holds data."""
LARGEST_BYTES = 10**7
"""A larger file holds data."""


class Experiment(msgspec.Struct, frozen=True):
    """Each site's command, variables and setup, and the digest of each file."""

    commands: dict[str, str]
    variables: dict[str, dict[str, str]]
    files: dict[str, str]
    setups: dict[str, str] = {}

    @property
    def digest(self) -> str:
        """Identifies the files."""
        return hashlib.sha256(msgspec.json.encode(self.files, order="sorted")).hexdigest()[:16]

    def changes_since(self, earlier: Experiment) -> list[str]:
        """What differs, in words. Sites may come and go."""
        changes = []
        for name, command in self.commands.items():
            if earlier.commands.get(name, command) != command:
                changes.append(f"the command was `{earlier.commands[name]}`, and is `{command}`")
            if earlier.variables.get(name, self.variables[name]) != self.variables[name]:
                changes.append(f"the env of {name} has changed")
            if earlier.setups.get(name, self.setups[name]) != self.setups[name]:
                changes.append("the setup has changed")
        all_sites_are_new = self.commands.keys().isdisjoint(earlier.commands)
        if all_sites_are_new and {*self.commands.values()}.isdisjoint(earlier.commands.values()):
            changes.append("all sites and their commands are new")
        for path, digest in earlier.files.items():
            if not Path(path).exists():
                changes.append(f"{path} was deleted")
            elif self.files.get(path, digest) != digest:
                changes.append(f"{path} was edited")
        return list(dict.fromkeys(changes))

    def save(self, folder: RunFolder) -> None:
        """Make this the run's experiment."""
        write_whole(folder.experiment, msgspec.json.encode(self).decode())


def saved_experiment(folder: RunFolder) -> Experiment | None:
    """The experiment that the run in this folder was last started with."""
    if not folder.experiment.exists():
        return None
    return msgspec.json.decode(folder.experiment.read_bytes(), type=Experiment)


def experiment_of(file: SitesFile, run_file: Path | None, folder: RunFolder) -> Experiment:
    """The experiment as it is now. The run file is no part of it: `up` applies that by itself."""
    commands = {site.name: site.command for site in file.sites}
    named = map(Path, re.findall(r"[\w./-]+", " ".join(commands.values())))
    files = {}
    for path in (*_files_beside_code(), *named):
        if path.suffix not in SUFFIXES or is_result(path, folder.claims):
            continue
        with suppress(OSError):  # a name may only exist at the sites
            if path.stat().st_size <= LARGEST_BYTES and not (run_file and path.samefile(run_file)):
                files[str(path)] = hashlib.sha256(path.read_bytes()).hexdigest()
    variables = {site.name: site.env for site in file.sites}
    return Experiment(commands, variables, files, {site.name: site.setup for site in file.sites})


def _files_beside_code() -> Iterator[Path]:
    for folder, folders, files in os.walk("."):
        names = (*folders, *files)
        has_results = any(name in MARKERS or RESULT.fullmatch(name) for name in names)
        if folder == "." or not (has_results or len(names) > MOST_ENTRIES):
            yield from (Path(folder, name) for name in files)
        elif not any(name in MARKERS for name in names):  # a package may contain a few weights
            yield from (Path(folder, name) for name in files if name.endswith(".py"))
            folders[:] = [name for name in folders if Path(folder, name, "__init__.py").exists()]
        else:
            folders.clear()
        folders[:] = [name for name in folders if not name.startswith(".")]
