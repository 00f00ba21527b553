"""`atoll down`: end a run, download its model and files, and clean up.

`launcher/down.py` does the work, and deletes nothing until the downloads are verified. This module
finds the run from the command's arguments, and prints the results. `atoll logs`, `atoll export` and
`atoll up --new` reuse `launched_run` and `take_down`.

A *part* is the run's syncer (its coordinator) or one of its training sites. A *place* is where a
part runs, such as `ssh://me@box`; variables called `on` hold a place. In a `FoundRun`, `found`
has the parts at each place that has answered, and `failed_places` the error of each place that
couldn't be reached or cleaned up.
"""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.headline import headline, next_step, summary_lines
from atoll.cli.output import AsJson, LaunchedRun, RunDir, SitePlaces, print_json
from atoll.cli.summary import is_over, json_summary
from atoll.cli.watch import status_line
from atoll.common.observe.status import outcome_in
from atoll.common.store.log.entries import checked_name
from atoll.common.store.places import checked_place
from atoll.common.watcher import Poll
from atoll.core.settings import SettingsError
from atoll.launcher.config.run_folder import (
    RunFolder,
    file_of_run,
    folder_named,
    invite_at,
    watcher_at,
)
from atoll.launcher.config.sites import HERE, read_sites
from atoll.launcher.down import ExportOptions, Teardown
from atoll.launcher.engines import engine_at
from atoll.launcher.found_run import FoundRun, found_run
from atoll.launcher.graceful_end import end_and_wait


def down(
    run: LaunchedRun,
    out: Annotated[
        Path | None, typer.Option(help="A new folder for the model. Default: NAME-model.")
    ] = None,
    base: Annotated[str, typer.Option(help="As in `atoll export`.")] = "",
    partial: Annotated[bool, typer.Option("--partial", help="As in `atoll export`.")] = False,
    fp32: Annotated[bool, typer.Option("--fp32", help="As in `atoll export`.")] = False,
    discard: Annotated[
        bool, typer.Option("--discard", help="Download nothing. The model is lost for good.")
    ] = False,
    only_stop: Annotated[
        bool, typer.Option("--only-stop", help="End the run, but download and delete nothing.")
    ] = False,
    sites: SitePlaces = None,
    at: Annotated[
        str,
        typer.Option(metavar="STORE", help="The run's --at, if the run's folder is lost."),
    ] = "",
    directory: RunDir = None,
    as_json: AsJson = False,
) -> None:
    """End a run, download its model and files, and clean up.

    NAME-output gets the run's dashboard, the logs, and the files that your command has written at
    each site. Nothing is deleted until all that is on this machine and verified. Files that aren't
    downloaded, such as optimizer states or files that don't fit here, stay on their machines, and
    you are told where. If a machine can't be reached, the exit code is 1, and you are told what may
    still cost money.

    With --only-stop, you can pass an operator's invite instead of the run.
    """
    options = ExportOptions(out, base, partial, fp32)
    if only_stop and (discard or options != ExportOptions()):
        raise SettingsError("--only-stop fetches and deletes nothing: remove the other options")
    if Path(run).suffix == ".invite" and Path(run).is_file():
        if not only_stop:
            raise SettingsError("an invite can only end a run: add --only-stop, or pass its folder")
        _stop_with_invite(Path(run), as_json)
        return
    with launched_run(run, sites, directory, at) as found:
        if only_stop:
            _stop(found, as_json)
        else:
            take_down(found, options, discard, as_json)


def launched_run(
    run: str, sites: list[str] | None, directory: Path | None, at: str = ""
) -> AbstractContextManager[FoundRun]:
    """Find a run and its parts. `run` is the run's file, name or folder, as the user typed it.

    Normally the run's folder records the places. If that folder is lost, they come from the run
    file, or from `sites` (--site) and `at` (--at, the bucket or shared folder).
    """
    name = run
    places = [site.strip().partition(" ")[0] for site in sites or ()]  # --site 'PLACE ARGS'
    # `root` is the run's folder, if one exists. A run file is only read if there is no such folder,
    # or if the user has passed a file.
    candidates = [directory] if directory else [folder_named(run).root, Path(run)]
    root = next((root for root in candidates if RunFolder(root).invite.exists()), None)
    run_file = file_of_run(run, directory) if root is None or Path(run).is_file() else None
    if run_file is not None:
        file = read_sites(run_file, run_file.stem)
        name = file.name
        at = at or file.launch.at
        has_recorded_places = RunFolder(directory or folder_named(name).root).places_file.exists()
        if not has_recorded_places:
            places += [table.on for table in (file.syncer, *file.sites) if table.on]
    elif root == Path(run):  # `run` is a folder, whose name may differ from the run's name
        name = invite_at(root).run
    folder = _checked_folder(run, name, root or directory)
    # A cluster's syncer may be on its login node, which is a place of its own.
    syncer_places = [engine_at(place, name, folder).syncer_on for place in places]
    places += [on for on in syncer_places if on != HERE]
    store = f"{checked_place(at)}/{name}" if at else ""
    return found_run(name, folder, known=places, store=store)


def _checked_folder(run: str, name: str, root: Path | None) -> RunFolder:
    """The run's folder: `root`, or the default for `name`. Raises if another run is in it."""
    try:
        folder = RunFolder(root or folder_named(checked_name(name)).root)
    except ValueError:  # `run` isn't a valid name, so the user must have meant a file
        raise SettingsError(f"there is no file {run}: pass the run's file or name") from None
    if folder.invite.exists() and invite_at(folder.invite).run != name:
        raise SettingsError(f"{folder.root} isn't the folder of run {name!r}: correct --dir")
    folder.check_version()
    return folder


def warn(text: str) -> None:
    """Print to standard error."""
    print(text, file=sys.stderr)


def _stop(found: FoundRun, as_json: bool) -> None:
    """End a run, and stop its parts. Exits with 1 if a part may still be running."""
    with found.folder.locked():
        poll = Teardown(found, say=warn).stop()
    _print_end(poll, found.name, found.folder.root, as_json)
    _warn_of_left_parts(found)
    if found.failed_places:
        raise typer.Exit(1)


def _stop_with_invite(path: Path, as_json: bool) -> None:
    """End a run from a machine that only has an operator's invite."""
    watcher = watcher_at(path)
    _print_end(end_and_wait(watcher, warn), watcher.invite.run, path, as_json)


def _print_end(poll: Poll, name: str, path: Path, as_json: bool) -> None:
    if as_json:
        print_json(json_summary(poll, name))
    elif is_over(poll):
        print(f"{status_line(poll, name, path)}\n{next_step(path)}")
    else:
        print(f"run {name!r} is stopped\n{next_step(path)}")


def take_down(found: FoundRun, options: ExportOptions, discards: bool, as_json: bool) -> None:
    """End, fetch and delete a run. Exits with 1 if anything is left to do."""
    with found.folder.locked():
        teardown = Teardown(found, say=warn)
        if options.out is not None:
            teardown.check_out(options.out)
        teardown.end(options, discards)
    # Machines that the user rents keep costing money after their parts have stopped.
    with_parts = [on for on, parts in found.found.items() if parts]
    used = dict.fromkeys([*with_parts, *teardown.left_off])  # and places dropped from the run
    rented = [on for on in used if on != HERE and found.places[on].is_always_paid]
    if as_json:
        left = {
            on: {"parts": found.names_at(on), "why": why} for on, why in found.failed_places.items()
        }
        print_json(
            {
                "command": "down",
                "model": str(teardown.model or ""),
                "outcome": outcome_in(teardown.status),
                "output": str(teardown.output or ""),
                "kept": teardown.kept,
                "cut_off": teardown.cut_off,
                "why": "; ".join(teardown.problems),
                "left": left,
                "still_on": rented,
            }
        )
    else:
        _print_results(teardown, discards)
        if rented:
            names = ", ".join(rented)
            print(f"Atoll can't switch off {names}: end any rental yourself")
    if teardown.problems or found.failed_places:
        raise typer.Exit(1)


def _print_results(teardown: Teardown, discards: bool) -> None:
    """Say where the model and the files are, and what is left to do."""
    found = teardown.run
    if teardown.status.get("phase") == "ended":
        print(f"run {found.name!r} {headline(teardown.status)}")
    for line in summary_lines(teardown.status, teardown.best):
        print(line)
    if teardown.model:
        print(f"the model is in {teardown.model}, and verified. It is the run's last one")
        print(f"  it has {teardown.training_in_model}")
        if teardown.is_partial:
            print(
                "  it only has the trained tensors: see its README.md. Unless the base model is "
                "quantized, this makes a whole model from its safetensors files:\n"
                f"  atoll export {teardown.model} --base BASE --out FOLDER"
            )
    if teardown.output:
        print(f"the logs and other files are in {teardown.output}")
    for name in teardown.cut_off:
        print(f"  the command at {name} didn't finish, so its last files may be incomplete")
    for sentence in teardown.kept:
        print(sentence)
    for problem in teardown.problems:
        warn(f"atoll: {problem}")
    if teardown.problems:
        what = "clean up anyway" if teardown.model else "give up the model"
        warn(f"Nothing was deleted: repeat this command, or {what} with `atoll down --discard`")
    _warn_of_left_parts(found)
    if found.failed_places and found.folder.root.exists():
        warn(f"if those machines are gone for good, delete {found.folder.root}")
    if not (teardown.problems or found.failed_places):
        print(f"run {found.name!r} is down" + (", and its model was discarded" if discards else ""))


def _warn_of_left_parts(found: FoundRun) -> None:
    """Warn about each place that couldn't be reached or cleaned up."""
    for on, why in found.failed_places.items():
        names = ", ".join(found.names_at(on)) or "anything"
        warn(f"atoll: {names} on {on} may still cost money: {why}")
