"""`atoll remove`: continue a run without a site, or revoke the site's invites.

There are two operations. *Retiring* a site only tells the syncer (the run's coordinator) to stop
expecting it. *Revoking* also invalidates the site's invites (its credential files), so that the
site can't join again with them.

A site has joined with one of three kinds of invite, and revoking cleans up differently for each:

    made by `atoll up`       the file is deleted, and a marker keeps `atoll up` from making another
    made by `atoll invite`   the file, NAME.invite, is deleted
    the general run.invite   the file stays, since other sites may use it, and the user is warned
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.output import AsJson, OperatedRun, print_json
from atoll.cli.summary import json_summary
from atoll.cli.watch import status_line
from atoll.common.protocol.invite import Invite, read_invite
from atoll.common.syncer_client import UnreachableError, ask_to_retire, ask_to_revoke
from atoll.common.watcher import history_of
from atoll.core.settings import SettingsError
from atoll.deleting import delete_file
from atoll.launcher.config.lookup import invite_at, watcher_at
from atoll.launcher.config.run_folder import RunFolder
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
    operator_invite = invite_at(run)
    for name in names:
        _revoke_name(run, operator_invite, name)
        note = _clean_up_invite(run, name)
        if not as_json:
            print(f"{name} is removed from the run, and its invites no longer work{note}")
    if as_json:
        print_json({"revoked": names})


def _is_owner(folder: RunFolder) -> bool:
    """Whether the user has passed the run's own folder, and not only an operator's invite file."""
    return folder.secret.exists()


def _is_started_by_up(folder: RunFolder, name: str) -> bool:
    """Whether `atoll up` has made this site's invite, rather than `atoll invite`."""
    return folder.own_invite(name).exists()


def _invite_file_of(folder: RunFolder, name: str) -> Path:
    """Where the run's folder keeps the invite for this name. The file may not exist."""
    if _is_started_by_up(folder, name):
        return folder.own_invite(name)
    return folder.invite_made_for(name)


def _revoke_name(run: Path, operator_invite: Invite, name: str) -> None:
    """Make the run refuse the invites for `name`. `operator_invite` authorizes the request."""
    folder = RunFolder(run)
    file = _invite_file_of(folder, name)
    # The syncer revokes what was issued until now by its own clock. If the issuer's clock was
    # ahead, that would miss the invite, so send its time of issue too. 0 means unknown.
    issued_ms = read_invite(file).pass_.issued_ms if _is_owner(folder) and file.exists() else 0
    try:
        ask_to_revoke(operator_invite, name, issued_ms)
    except UnreachableError:
        # The run's owner can write to the run's log instead, which the next syncer reads.
        is_written = _is_owner(folder) and revoke_in_log(folder.blobs(), name, issued_ms)
        if not is_written:
            raise


def _clean_up_invite(run: Path, name: str) -> str:
    """Delete the file of a revoked invite. Returns a note to append to the message, or ""."""
    folder = RunFolder(run)
    file = _invite_file_of(folder, name)
    if _is_started_by_up(folder, name):
        folder.revoked(name).touch()  # or else the next `atoll up` would invite the site again
        delete_file(file)
        return f". `atoll up` now leaves it out, unless you add --reinvite {name}"
    # For a site called "run", `file` is run.invite, the run's general invite, which has to stay.
    if _is_owner(folder) and file != folder.invite and file.exists():
        delete_file(file)  # so that `atoll invite` can write a new one
        return f"; deleted {file}. Other invites aren't affected"
    is_pattern = "*" in name
    if not is_pattern and not file.exists():  # the site may have joined with the general invite
        return _note_on_rejoining(run, name)
    return ""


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
