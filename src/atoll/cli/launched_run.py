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
or from --site, and the folder is rebuilt from the run's machines (`launcher/catch_up.py`).
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from pathlib import Path

from atoll.cli.host_keys import confirm_host_keys
from atoll.cli.output import path_of_run, warn
from atoll.common.store.log.entries import checked_name
from atoll.core.settings import SettingsError
from atoll.launcher.catch_up import catch_up, why_deleted
from atoll.launcher.config.allowlist import Allowlist, syncer_place_beside
from atoll.launcher.config.lookup import file_of_run, folder_named, invite_at
from atoll.launcher.config.resume import check_version
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import HERE, read_sites, store_of
from atoll.launcher.config.ssh_command import read_place
from atoll.launcher.found_run import FoundRun, found_run


def launched_run(
    run: str,
    sites: list[str] | None,
    directory: Path | None,
    at: str = "",
    accepts_host_keys: bool = False,
    discards: bool = False,
) -> AbstractContextManager[FoundRun]:
    """Find a run, and ask its places what is running there.

    `sites`, `directory` and `at` are the options --site, --dir and --at (the run's bucket or shared
    folder). `discards` is --discard, which also clears a run that a rescue has replaced.
    """
    name, folder, places, store = _locate(run, sites, directory, at)
    confirm_host_keys(places, name, folder, accepts_host_keys)
    if folder.invite.exists() or not (directory or discards):
        try:
            update_run_folder(name, folder, places)
        except SettingsError as error:
            if not discards:
                raise
            warn(f"ignoring the machines' records: {error}")  # no machine may prevent a cleanup
    if not discards and (why := why_deleted(name, folder)):
        warn(why)
    return found_run(name, folder, _with_login_nodes(places), store, discards)


def updated_run_path(run: Path, sites: list[str] | None, at: str, accepts_host_keys: bool) -> Path:
    """The path for the argument of `atoll watch` or `export`. The folder of a run that `atoll up`
    has started is brought up to date first. With --site, it may not exist on this machine yet.
    """
    if not sites:
        run = path_of_run(run)
        if not RunFolder(run).is_launched:
            return run
    name, folder, places, _ = _locate(str(run), sites, None, at)
    confirm_host_keys(places, name, folder, accepts_host_keys)
    update_run_folder(name, folder, places)
    if why := why_deleted(name, folder):
        raise SettingsError(why)
    if not folder.invite.exists():
        with found_run(name, folder, places, "") as found:  # raises if there is no trace of it
            why = "; ".join(found.failed_places.values()) or "name the syncer's place with --site"
        raise SettingsError(f"can't find the syncer of run {name!r}: {why}")
    return folder.root


def update_run_folder(name: str, folder: RunFolder, places: list[str]) -> None:
    """Take over what other machines have changed in the run, or the whole run if it is new here."""
    catch_up(name, folder, _with_login_nodes(places), warn)


def _with_login_nodes(places: list[str]) -> list[str]:
    """A cluster's syncer may be on its login node, which is a place of its own."""
    return [*places, *(place for place in map(syncer_place_beside, places) if place != HERE)]


def _locate(
    run: str, sites: list[str] | None, directory: Path | None, at: str
) -> tuple[str, RunFolder, list[str], str]:
    """The run's name, its folder, and the places and the store that the user has named."""
    name, file = run, None
    existing_root = _existing_folder(run, directory)
    needs_run_file = existing_root is None or Path(run).is_file()
    if needs_run_file and (run_file := file_of_run(run, directory)):
        file = read_sites(run_file, run_file.stem)
        name, at = file.name, at or file.launch.at
    elif existing_root == Path(run):  # `run` is a folder, whose name may differ from the run's name
        name = invite_at(existing_root).run
    folder = _checked_folder(run, name, existing_root or directory)
    written, store = [read_place(site) for site in sites or ()], store_of(name, at)
    places = [each.place for each in written]
    if file is not None:
        folder = folder.with_typed(Allowlist.of_file(file))
        places += [] if folder.is_launched else file.places
    return name, folder.with_typed(Allowlist.of_options(written, store)), places, store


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
