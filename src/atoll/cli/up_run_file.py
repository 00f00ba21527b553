"""Step 1 of `atoll up`: get the *run file*, the TOML file that describes the run.

The file is either generated from the command's options (`run_file_text`), or found from the path or
name that the user has passed (`read_run_file`). It has a [[site]] table for each machine or cluster
that trains, whose key `on` holds the site's *place*, such as `here` or `ssh://me@box`.
"""

from __future__ import annotations

import re
from contextlib import closing
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Any

import tomli_w

from atoll.core.settings import SettingsError
from atoll.launcher.config.allowlist import Allowlist
from atoll.launcher.config.lookup import file_of_run, folder_named
from atoll.launcher.config.run_folder import RunFolder, run_file_name
from atoll.launcher.config.sites import SitesFile, read_sites
from atoll.launcher.config.ssh_command import PlaceText
from atoll.launcher.engines import kind_of
from atoll.launcher.outputs import numbered_paths
from atoll.launcher.placement import PlaceSurvey
from atoll.launcher.places import Places
from atoll.launcher.site_names import names_for


@dataclass(frozen=True)
class RunSource:
    """A run file, and the folder of the run that it describes."""

    file: SitesFile
    """The parsed run file."""
    text: str
    """The run file as TOML."""
    path: Path | None
    """Where the run file is; None if it was generated from the command's options."""
    folder: RunFolder
    """Where the run's settings and keys are kept. It may not exist yet."""


def default_name() -> str:
    """The working folder's name, without the characters that a run's name can't have."""
    return re.sub(r"[^\w.-]+", "-", Path.cwd().name, flags=re.ASCII).strip("._-")


def without_unset(options: dict[str, Any]) -> dict[str, Any]:
    """Drop the empty, zero and false values, so that the run file's defaults apply."""
    return {key: value for key, value in options.items() if value}


def job_table(corrections: list[str]) -> dict[str, int | str]:
    """The run file's [job] table, from the `--job KEY=VALUE` options."""
    table: dict[str, int | str] = {}
    for correction in corrections:
        key, _, value = (part.strip(' "') for part in correction.partition("="))
        if not value:
            raise SettingsError(f"--job {correction}: write KEY=VALUE, as in training=supervised")
        table[key] = int(value) if value.isdecimal() else value
    return table


def run_file_text(
    tables: dict[str, Any], sites: list[PlaceText], gpus: str, run_name: str, folder: RunFolder
) -> str:
    """A run file with these TOML tables, and a [[site]] table for each `--site 'PLACE ARGS'`."""
    text = tomli_w.dumps(without_unset(tables))
    places_and_args = [(each.place, each.args) for each in sites]
    for place, _ in places_and_args:
        kind_of(place)  # raises for a misspelled place, before a site's name is derived from it
    with closing(Places(run_name, folder)) as places:
        names = names_for(PlaceSurvey(places, folder), places_and_args)
    for name, each in zip(names, sites, strict=True):
        on = each.without_args
        table = without_unset({"name": name, "on": on, "args": each.args, "gpus": gpus})
        text += f"\n[[site]]\n{tomli_w.dumps(table)}"
    return text


def read_run_file(run: str, directory: Path | None, continues: bool) -> RunSource:
    """Find and read the run file. `run` is the file's path, or the run's name or folder.

    `directory` is --dir. With --continue (`continues`), the run may have been taken down already,
    so the copy that `atoll down` has saved counts too.
    """
    path = file_of_run(run, directory)
    if path is None and continues:
        path = _fetched_run_file(run)
    path = path or Path(run)  # if there is no such file, reading it raises the error
    file, text = read_sites(path, path.stem), path.read_text(encoding="utf-8")
    folder = RunFolder(directory) if directory else (_folder_of(path) or folder_named(file.name))
    return RunSource(file, text, path, folder.with_typed(Allowlist.of_file(file)))


def _fetched_run_file(name: str) -> Path | None:
    """The newest copy of the run file that `atoll down` has saved in an output folder, if any."""
    # Each `atoll down` takes the next free name, so the last folder is the newest.
    outputs = takewhile(Path.exists, numbered_paths(f"{name}-output"))
    copies = [folder / run_file_name(name) for folder in outputs]
    return next((path for path in reversed(copies) if path.exists()), None)


def _folder_of(path: Path) -> RunFolder | None:
    """The run's folder, if `path` is the run file inside it."""
    folder = RunFolder(path.parent)
    return folder if folder.invite.exists() and folder.run_file == path else None
