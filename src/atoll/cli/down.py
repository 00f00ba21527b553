"""`atoll down`: end a run that `atoll up` has started, fetch its model, and remove everything."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager
from functools import partial as bound
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.output import AsJson, Launched, RunDir, Sites, print_json
from atoll.cli.up import RUNS, file_of_run, read_sites
from atoll.core.settings import SettingsError
from atoll.launch.down import FETCH_ERRORS, Teardown, WantedExport, found_run
from atoll.launch.engines import engine_at
from atoll.run.run_folder import RunFolder, invite_at
from atoll.run.sites import HERE
from atoll.store.log.entries import checked_name
from atoll.store.places import checked_place


def down(
    run: Launched,
    out: Annotated[
        Path | None, typer.Option(help="A new folder for the model. Default: NAME-model.")
    ] = None,
    base: Annotated[str, typer.Option(help="As in `atoll export`.")] = "",
    partial: Annotated[bool, typer.Option("--partial", help="As in `atoll export`.")] = False,
    fp32: Annotated[bool, typer.Option("--fp32", help="As in `atoll export`.")] = False,
    discard: Annotated[
        bool, typer.Option("--discard", help="Don't fetch the model. It is lost for good.")
    ] = False,
    sites: Sites = None,
    directory: RunDir = None,
    as_json: AsJson = False,
) -> None:
    """End a run, fetch its model, and remove everything that `atoll up` has made.

    That includes what the sites have written into their copies of the working folder. Nothing is
    deleted until the model is on this machine and verified. If a place can't be reached, the exit
    code is 1, and you are told what may still cost money.
    """
    why = ""
    with launched_run(run, sites, directory) as found:
        if out is not None:
            found.check_out(out)
        try:
            found.end(WantedExport(out, base, partial, fp32), discard)
        except FETCH_ERRORS as error:
            why = str(error)
    left = {on: {"parts": found.names_at(on), "why": each} for on, each in found.left.items()}
    rented = [on for on, parts in found.found.items() if parts and on.startswith("ssh:")]
    if as_json:
        model = str(found.model or "")
        print_json(
            {"command": "down", "model": model, "why": why, "left": left, "still_on": rented}
        )
    else:
        if found.model:
            print(f"the model is in {found.model}, and verified")
        if why:
            kept = (
                "" if found.model else "Nothing was deleted: repeat this command, or add --discard"
            )
            print(f"atoll: {why}. {kept}", file=sys.stderr)
        for on, error_text in found.left.items():
            names = ", ".join(found.names_at(on)) or "anything"
            print(f"atoll: {names} on {on} may still cost money: {error_text}", file=sys.stderr)
        if left and found.folder.root.exists():
            print(
                f"if those machines are gone for good, delete {found.folder.root}", file=sys.stderr
            )
        if not (why or left):
            print(f"run {found.name!r} is down")
        if rented:
            print(
                f"Atoll can't switch off {', '.join(rented)}: if you rent them, end that yourself"
            )
    if why or left:
        raise typer.Exit(1)


def launched_run(
    run: str, sites: list[str] | None, directory: Path | None
) -> AbstractContextManager[Teardown]:
    """Find a run by its file, its name or its folder."""
    name, known, store = run, list(sites or ()), ""
    folders = [directory] if directory else [RUNS / run, Path(run)]
    root = next((each for each in folders if RunFolder(each).places.exists()), None)
    if (root is None or Path(run).is_file()) and (path := file_of_run(run, directory)):
        file = read_sites(path)
        name = file.name
        store = f"{checked_place(file.launch.at)}/{name}" if file.launch.at else ""
        if not RunFolder(directory or RUNS / name).places.exists():
            known += [each.on for each in (file.syncer, *file.sites) if each.on]
    elif root == Path(run):
        name = invite_at(root).run
    try:
        folder = RunFolder(root or directory or RUNS / checked_name(name))
    except ValueError:
        raise SettingsError(f"there is no file {run}: pass the run's file or name") from None
    if folder.invite.exists() and invite_at(folder.invite).run != name:
        raise SettingsError(f"{folder.root} isn't the folder of run {name!r}: correct --dir")
    # A cluster's syncer may be on its login node.
    known += [on for each in known if (on := engine_at(each, name, folder).syncer_on) != HERE]
    return found_run(name, folder, known, store, bound(print, file=sys.stderr))
