"""`atoll rm`: delete a run."""

from __future__ import annotations

from typing import Annotated

import typer

from atoll.cli.output import AsJson, OwnFolder, print_json
from atoll.core.settings import SettingsError
from atoll.launch.up import recorded_places
from atoll.run.run_folder import RunFolder, invite_at
from atoll.run.sites import HERE
from atoll.run.watcher import has_syncer
from atoll.store.log.identity import delete_run


def rm(
    run: OwnFolder,
    yes: Annotated[bool, typer.Option("--yes", help="Don't ask for confirmation.")] = False,
    as_json: AsJson = False,
) -> None:
    """Delete a run: its folder, and its files in a bucket.

    Exported models and any other files of yours are kept. Stop the run first.
    """
    folder = RunFolder(run)
    folder.own_secret()  # only the run's owner may delete it
    invite = invite_at(run)
    if any(on != HERE for _, on in recorded_places(folder)):
        raise SettingsError(f"run {invite.run!r} has parts on other machines: use `atoll down`")
    blobs, where = folder.blobs(), f"{folder.place}/{invite.run}"
    if has_syncer(invite):
        raise SettingsError(f"run {invite.run!r} is still running: stop its syncer first")
    names = blobs.names("") if folder.is_shared else []
    if not yes:
        also = f" and {len(names)} files in {where}" if names else ""
        typer.confirm(f"Delete {run}{also}?", abort=True)
    if names:
        delete_run(blobs)
    others = folder.delete()
    if as_json:
        print_json({"removed": str(run), "names": len(names), "kept": others})
        return
    print(f"run {invite.run!r} is deleted")
    if others:
        print(f"{run} still has what isn't Atoll's: {', '.join(others)}")
