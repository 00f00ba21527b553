"""Finds the run that the arguments of `atoll down`, `atoll logs` or `atoll export` refer to.

To reach a run's syncer and sites, a command needs the run's name, its folder, and its *places*: the
machines or clusters where they run, such as `ssh://me@box`. The argument `run` may be:

    `run` is                            the run's name          the run's folder, without --dir
    a run file                          is in the file          the default for that name
    the name of a run with a folder     is `run`                the default for that name
    a run's folder                      is in its invite        `run`
    a name, and `NAME.toml` exists      is in that file         the default for that name
    any other name                      is `run`                the default for that name

Normally the run's folder records the places. If that folder is lost, they come from the run file,
or from --site.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from pathlib import Path

from atoll.common.store.log.entries import checked_name
from atoll.common.store.places import checked_place
from atoll.core.settings import SettingsError
from atoll.launcher.config.lookup import file_of_run, folder_named, invite_at
from atoll.launcher.config.resume import check_version
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import HERE, read_sites
from atoll.launcher.engines import engine_at
from atoll.launcher.found_run import FoundRun, found_run


def launched_run(
    run: str, sites: list[str] | None, directory: Path | None, at: str = ""
) -> AbstractContextManager[FoundRun]:
    """Find a run, and ask its places what is running there.

    `sites`, `directory` and `at` are the options --site, --dir and --at (the run's bucket or shared
    folder).
    """
    name = run
    places = [site.strip().partition(" ")[0] for site in sites or ()]  # --site 'PLACE ARGS'
    existing_root = _existing_folder(run, directory)
    needs_run_file = existing_root is None or Path(run).is_file()
    run_file = file_of_run(run, directory) if needs_run_file else None
    if run_file is not None:
        file = read_sites(run_file, run_file.stem)
        name = file.name
        at = at or file.launch.at
        has_recorded_places = RunFolder(directory or folder_named(name).root).places_file.exists()
        if not has_recorded_places:
            places += [table.on for table in (file.syncer, *file.sites) if table.on]
    elif existing_root == Path(run):  # `run` is a folder, whose name may differ from the run's name
        name = invite_at(existing_root).run
    folder = _checked_folder(run, name, existing_root or directory)
    # A cluster's syncer may be on its login node, which is a place of its own.
    syncer_places = [engine_at(place, name, folder).syncer_on for place in places]
    places += [place for place in syncer_places if place != HERE]
    store = f"{checked_place(at)}/{name}" if at else ""
    return found_run(name, folder, named_places=places, store=store)


def _existing_folder(run: str, directory: Path | None) -> Path | None:
    """The folder that holds a run: --dir if given, or else the default for `run`, or `run`."""
    candidates = [directory] if directory else [folder_named(run).root, Path(run)]
    return next((root for root in candidates if RunFolder(root).invite.exists()), None)


def _checked_folder(run: str, name: str, root: Path | None) -> RunFolder:
    """The run's folder: `root`, or the default for `name`. Raises if another run is in it."""
    try:
        folder = RunFolder(root or folder_named(checked_name(name)).root)
    except ValueError:  # `run` isn't a valid name, so the user must have meant a file
        raise SettingsError(f"there is no file {run}: pass the run's file or name") from None
    if folder.invite.exists() and invite_at(folder.invite).run != name:
        raise SettingsError(f"{folder.root} isn't the folder of run {name!r}: correct --dir")
    check_version(folder)
    return folder
