"""`atoll remove`: continue a run without a site, or revoke the site's invites.

There are two operations. *Retiring* a site only tells the syncer (the run's coordinator) to stop
expecting it. *Revoking* also invalidates the site's invites (its credential files), so that the
site can't join again with them.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.output import AsJson, OperatedRun, print_json
from atoll.cli.summary import json_summary
from atoll.cli.watch import status_line
from atoll.common.protocol.invite import read_invite
from atoll.common.watcher import UnreachableError, ask_to_retire, ask_to_revoke, history_of
from atoll.core.settings import SettingsError
from atoll.deleting import delete_file
from atoll.launcher.config.run_folder import RunFolder, invite_at, watcher_at
from atoll.syncer.revocations import revoke_in_log

POLL_S = 0.5


def remove(
    run: OperatedRun,
    sites: Annotated[
        list[str],
        typer.Argument(metavar="SITE", help="The site's name, as shown by `atoll watch`."),
    ],
    revokes: Annotated[
        bool, typer.Option("--revoke", help="Revoke the invites for this name, or this pattern.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Continue without a site that won't come back, or revoke its invites.

    The run then no longer reports the site as missing. The site can still rejoin later.

    With --revoke, the site is removed even if it is training, and its invites stop working. If you
    pass the run's own folder, that works even while the syncer is down. `atoll invite` can write a
    new invite for the same name later.
    """
    if revokes:
        _revoke(run, sites, as_json)
    else:
        _retire(run, sites, as_json)


def _retire(run: Path, sites: list[str], as_json: bool) -> None:
    """Retire the sites, and wait until the run no longer reports them as missing."""
    watcher = watcher_at(run)
    for site in sites:
        ask_to_retire(watcher.invite, site)
    poll = watcher.poll()
    while not set(sites).isdisjoint(poll.status.get("missing", [])):
        time.sleep(POLL_S)  # the status only changes once the syncer has saved the change
        poll = watcher.poll()
    if as_json:
        print_json(json_summary(poll, watcher.invite.run))
    else:
        print(f"the run no longer waits for {', '.join(sites)}")
        print(status_line(poll, watcher.invite.run, run))


def _revoke(run: Path, names: list[str], as_json: bool) -> None:
    """Revoke all invites for these names or patterns, and delete their files in the run folder."""
    invite, folder = invite_at(run), RunFolder(run)
    has_secret = folder.secret.exists()  # False if `run` is only an operator's invite
    for name in names:
        is_started_by_up = folder.own_invite(name).exists()
        file = folder.own_invite(name) if is_started_by_up else folder.invite_made_for(name)
        issued_ms = read_invite(file).pass_.issued_ms if has_secret and file.exists() else 0
        try:
            ask_to_revoke(invite, name, issued_ms)
        except UnreachableError:
            # The run's owner can write to the run's log instead, which the next syncer reads.
            if not (has_secret and revoke_in_log(folder.blobs(), name, issued_ms)):
                raise
        note = ""
        if is_started_by_up:
            folder.revoked(name).touch()
            delete_file(file)
            note = f". `atoll up` now leaves it out, unless you add --reinvite {name}"
        elif has_secret and file != folder.invite and file.exists():
            delete_file(file)  # so that `atoll invite` can write a new one
            note = f"; deleted {file}. Other invites aren't affected"
        elif "*" not in name and not file.exists():
            note = _note_on_rejoining(run, name)
        if not as_json:
            print(f"{name} is removed from the run, and its invites no longer work{note}")
    if as_json:
        print_json({"revoked": names})


def _note_on_rejoining(run: Path, name: str) -> str:
    """A warning for a site that has no invite of its own. Raises if the name is unknown.

    We only see the invites in the run's folder, and this name may have one elsewhere. That is why
    the caller revokes first and checks afterwards: revoking a misspelled name is harmless, but
    leaving a real invite valid is not.
    """
    joined = history_of(watcher_at(run)).carried  # has a key for every site that has joined
    if name in joined:
        return (
            f". But {name} can join again under another name if it has run.invite. To prevent "
            "that, give each remaining site its own invite, then run "
            f"`atoll remove {run} '*' --revoke`"
        )
    invited = {path.stem for path in run.glob("*.invite")} - {"run"}
    known = sorted({*joined, *invited})
    raise SettingsError(
        f"nobody called {name!r} has joined or has an invite here. Known names: "
        f"{', '.join(known) or 'none'}. Any invites issued under that name have been revoked anyway"
    )
