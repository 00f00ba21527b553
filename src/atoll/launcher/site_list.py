"""Tells the syncer which sites the run has now, before `atoll up` starts them.

The user may have added or removed sites since the previous `atoll up`. The run may also be
*suspended*: it is unfinished, but the syncer has told its sites to exit.
"""

from __future__ import annotations

import shlex
import time
from contextlib import suppress

from atoll.common.protocol.invite import Invite, read_invite
from atoll.common.syncer_client import RefusedHereError, ask_to_retire, ask_to_revoke, tell_sites
from atoll.common.watcher import Watcher
from atoll.core.events import SitesListed
from atoll.deleting import delete_file
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.known_run import KnownRun
from atoll.launcher.timeouts import ANSWER_S, POLL_S
from atoll.learner.unedited.guess.command import data_source


def send_site_list(known: KnownRun, watcher: Watcher, starts_sites: bool) -> None:
    """Tell the syncer which sites the run has now, and wait until the run accepts sites.

    The list resumes a suspended run, and with `--continue` also one that ended incomplete. A
    site that started before that would be told to exit.
    """
    commands = [shlex.split(known.parts[name].table.command) for name in known.sites]
    data_sources = {data_source(words[1:]) for words in commands}  # guessed from the arguments
    has_own_data = len(data_sources) > 1
    has_list_changed = list(known.sites) != known.status.get("listed")
    if starts_sites or known.is_suspended or has_list_changed:
        tell_sites(watcher.invite, SitesListed(tuple(known.sites), has_own_data, known.continues))
        known.note_status(watcher.poll().status)
    until_s = time.monotonic() + ANSWER_S
    will_reopen = known.continues and known.status.get("outcome") == "incomplete"

    def is_about_to_resume() -> bool:
        return known.is_suspended or (will_reopen and known.has_ended)

    while is_about_to_resume() and time.monotonic() < until_s:
        time.sleep(POLL_S)
        known.note_status(watcher.poll().status)


def revoke_removed_sites(known: KnownRun, folder: RunFolder, invite: Invite) -> None:
    """Revoke the invites of removed sites, and tell the syncer that they won't come back."""
    for name in folder.invited_sites:
        path = folder.own_invite(name)
        if name not in known.parts:
            with suppress(RefusedHereError):  # it may never have joined
                ask_to_revoke(invite, name, read_invite(path).pass_.issued_ms)
            with suppress(RefusedHereError):
                ask_to_retire(invite, name)
            delete_file(path)
