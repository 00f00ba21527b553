"""`atoll move`: move a run's saved state into a bucket or a shared folder.

Afterwards, sites and the syncer (the run's coordinator) communicate through that location. The
run's *invite*, the file that tells sites where the run is, is replaced last: it only points to the
new location once all files are there.
"""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from atoll.cli.output import AsJson, OwnedRun, print_json
from atoll.common.protocol.invite import INVITE, invite_to, text_of
from atoll.common.store.log.identity import reserve
from atoll.common.store.log.moving import move_run
from atoll.common.store.places import checked_place, store_at
from atoll.launcher.config.allowlist import Allowlist
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.run_folder import RunFolder


def move(
    run: OwnedRun,
    place: Annotated[str, typer.Argument(help="A bucket such as s3://NAME, or a shared folder.")],
    as_json: AsJson = False,
) -> None:
    """Move a run into a bucket or a shared folder.

    Sites then only need access to that location, not to the syncer. Moving stops the syncer:
    restart it with its usual command, and copy the new invite to the sites. The old files
    aren't deleted, but the run can't continue from them.
    """
    folder = RunFolder(run)
    name, secret = invite_at(run).run, folder.own_secret()
    address = f"{checked_place(place)}/{name}"
    source, target = folder.blobs(), store_at(address)

    def show_progress(done: int, total: int) -> None:
        if sys.stderr.isatty() or done == total:
            print(f"\r{done} of {total} files", end="" if done < total else "\n", file=sys.stderr)

    invite = invite_to(name, (), "", secret, address)
    reserve(target, invite.run_id, address)  # raises if the location is already in use
    move_run(source, target, address, show_progress)
    target.create(INVITE, text_of(invite))
    if folder.is_launched:
        folder.update(typed=folder.allowlist | Allowlist.of_options([], address))
    folder.replace_invite(invite)
    if as_json:
        print_json({"run": name, "place": address, "invite": str(folder.invite)})
        return
    print(f"run {name!r} is now in {address}; {folder.invite} points there")
