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

from atoll.launcher.config.launch_record import Experiment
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
