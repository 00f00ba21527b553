"""Detects whether the user has changed a run's commands, code or configs since the last `atoll up`.

Together these are the run's *experiment*. `atoll up` saves a fingerprint of it in the run's folder,
and compares it the next time, so that an edit is never silently ignored.

We can't know in advance which files a command reads. So every code or config file in the working
folder counts (see `SUFFIXES`), except in folders that hold data or results. A file that a command
names counts in those folders too. Only edited and deleted files are changes: new files are mostly
the run's own output.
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
from atoll.launcher.working_folder import EXCLUSION_FILES
from atoll.learner.adapter.written_files import was_written_by_site

SUFFIXES = (".py", ".sh", ".yaml", ".yml", ".json", ".jsonnet", ".toml", ".cfg", ".ini", ".gin")
"""The suffixes of code and config files."""
RESULT_NAME = re.compile(r".*\.(safetensors|bin|pt|pth|ckpt)|events\.out\..*|checkpoint-\d+")
"""A folder that contains such a name holds results: weights, TensorBoard events, checkpoints."""
MAX_FOLDER_ENTRIES = 1000
"""A folder with more entries is assumed to hold data."""
MAX_FILE_BYTES = 10**7
"""A larger file is assumed to hold data."""


class Experiment(msgspec.Struct, frozen=True):
    """The fingerprint of what a run's sites execute. It is stored as JSON in the run's folder."""

    commands: dict[str, str]
    """Each site's training command, by the site's name."""
    variables: dict[str, dict[str, str]]
    """Each site's environment variables."""
    files: dict[str, str]
    """The SHA-256 digest of each code or config file, by its path."""
    setups: dict[str, str] = {}
    """Each site's setup command."""

    @property
    def digest(self) -> str:
        """One hash of all the files' paths and contents."""
        return hashlib.sha256(msgspec.json.encode(self.files, order="sorted")).hexdigest()[:16]

    def changes_since(self, earlier: Experiment) -> list[str]:
        """Describe each difference from `earlier`, such as "train.py was edited".

        Adding or removing sites is no change, unless all sites and all commands are new.
        """
        changes = []
        for name, command in self.commands.items():
            # A new site defaults to its current values, so that it compares as unchanged.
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
            elif self.files.get(path, digest) != digest:  # a file that no longer counts is ignored
                changes.append(f"{path} was edited")
        return list(dict.fromkeys(changes))  # without duplicates

    def save(self, folder: RunFolder) -> None:
        """Save this experiment in the run's folder, for the next `atoll up` to compare with."""
        write_whole(folder.experiment, msgspec.json.encode(self).decode())


def saved_experiment(folder: RunFolder) -> Experiment | None:
    """The experiment that the run in this folder was last started with, if any."""
    if not folder.experiment.exists():
        return None
    return msgspec.json.decode(folder.experiment.read_bytes(), type=Experiment)


def experiment_of(file: SitesFile, run_file: Path | None, folder: RunFolder) -> Experiment:
    """Fingerprint the current commands and working folder.

    The run file doesn't count, because `atoll up` applies changes to it by itself.
    """
    commands = {site.name: site.command for site in file.sites}
    words_in_commands = map(Path, re.findall(r"[\w./-]+", " ".join(commands.values())))
    files = {}
    for path in (*_candidate_files(), *words_in_commands):
        # `claims` records which paths the sites write to. A `metrics.json` isn't a config.
        if path.suffix not in SUFFIXES or was_written_by_site(path, folder.claims):
            continue
        with suppress(OSError):  # a name may only exist at the sites
            if path.stat().st_size <= MAX_FILE_BYTES and not (run_file and path.samefile(run_file)):
                files[str(path)] = hashlib.sha256(path.read_bytes()).hexdigest()
    variables = {site.name: site.env for site in file.sites}
    return Experiment(commands, variables, files, {site.name: site.setup for site in file.sites})


def _candidate_files() -> Iterator[Path]:
    """Yield the files in and below the working folder that may be code or configs.

    Hidden and excluded folders are skipped. In a folder with data or results, only Python code
    counts. The working folder itself always counts in full.
    """
    for folder, subfolders, files in os.walk("."):  # it only enters what is left in `subfolders`
        names = (*subfolders, *files)
        is_excluded = any(name in EXCLUSION_FILES for name in names)  # such as a virtualenv
        has_results = any(RESULT_NAME.fullmatch(name) for name in names)
        has_data = len(names) > MAX_FOLDER_ENTRIES
        if folder == "." or not (is_excluded or has_results or has_data):
            yield from (Path(folder, name) for name in files)
        elif not is_excluded:
            # A Python package may contain a few weights, so keep its code and its subpackages.
            yield from (Path(folder, name) for name in files if name.endswith(".py"))
            subfolders[:] = [
                name for name in subfolders if Path(folder, name, "__init__.py").exists()
            ]
        else:
            subfolders.clear()
        subfolders[:] = [name for name in subfolders if not name.startswith(".")]
