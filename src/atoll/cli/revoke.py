"""`atoll revoke`: remove a learner from a run, and cancel its invites."""

from __future__ import annotations

from difflib import get_close_matches
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.output import AsJson, Operated, print_json
from atoll.core.settings import SettingsError
from atoll.protocol.invite import read_invite
from atoll.runs.run_folder import RunFolder, invite_at
from atoll.runs.watcher import UnreachableError, ask_to_revoke, history_of, watcher_at
from atoll.syncer.revocations import revoke_in_log


def revoke(
    run: Operated,
    names: Annotated[
        list[str], typer.Argument(metavar="NAME...", help="The name given to `atoll invite`.")
    ],
    as_json: AsJson = False,
) -> None:
    """Remove a learner, and cancel its invites.

    With the run's own folder, this works even if the syncer is down. `atoll invite` can write a new
    invite for the same name later.
    """
    invite, folder = invite_at(run), RunFolder(run)
    is_own = folder.secret.exists()
    for name in names:
        file = folder.invite_made_for(name)
        issued_ms = read_invite(file).pass_.issued_ms if is_own and file.exists() else 0
        try:
            ask_to_revoke(invite, name, issued_ms)
        except UnreachableError:
            if not (is_own and revoke_in_log(folder.blobs(), name, issued_ms)):
                raise
        note = "" if "*" in name or file.exists() else _note_on_rejoining(run, name)
        if is_own and file != folder.invite and file.exists():
            file.unlink()  # so that `atoll invite` can write a new one
            note = f"; deleted {file}. Other invites aren't affected"
        if not as_json:
            print(f"the invites for {name} no longer work{note}")
    if as_json:
        print_json({"revoked": names})


def _note_on_rejoining(run: Path, name: str) -> str:
    """A warning for a learner that has no invite of its own. Raises if the name is unknown.

    We only see the invites in the run's folder, and this name may have one elsewhere. That is why
    the caller revokes first and checks afterwards: revoking a misspelled name is harmless, but
    leaving a real invite valid is not.
    """
    joined = history_of(watcher_at(run)).carried
    if name in joined:
        return (
            f", but {name} can join again under another name if it has run.invite. To prevent "
            f"that, give each remaining site its own invite, then run `atoll revoke {run} '*'`"
        )
    invited = {path.stem for path in run.glob("*.invite")} - {"run"}
    known = sorted({*joined, *invited})
    near = get_close_matches(name, known, n=1)
    hint = f"Did you mean {near[0]!r}? " if near else ""
    raise SettingsError(
        f"nobody called {name!r} has joined or has an invite here. {hint}Known names: "
        f"{', '.join(known) or 'none'}. Any invites issued under that name have been revoked anyway"
    )
