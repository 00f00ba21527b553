"""What `atoll ls` knows about a run. Nothing here changes the run, or starts anything."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from atoll.core.reasons import ENDED
from atoll.launch.engines.calls import EngineError
from atoll.launch.found_run import FoundRun, found_run
from atoll.launch.up import POLL_S
from atoll.node.part import syncers_store
from atoll.node.tunnel import CONNECT_S
from atoll.observe.page.history import load_history
from atoll.observe.status import Status, load_status
from atoll.protocol.invite import Invite
from atoll.runs.run_folder import RunFolder, invite_at
from atoll.runs.sites import HERE, SYNCER
from atoll.runs.watcher import Poll, RefusedHereError
from atoll.store.interface import Blobs
from atoll.store.log.documents import HISTORY, STATUS
from atoll.store.places import store_at


@dataclass(frozen=True)
class Overview:
    """A line of `atoll ls`."""

    name: str
    folder: Path
    state: str
    """The run's health while its syncer answers. Otherwise "finished", "off" or "unknown"."""
    status: Status
    """The newest one that can be had. It may be empty."""
    running: list[str]
    unreachable: dict[str, str]
    """The places that didn't answer, and why."""


def overview_of(folder: RunFolder) -> Overview:
    """Ask the run's places and its syncer."""
    invite = invite_at(folder.root)
    with found_run(invite.run, folder, [], "") as run:
        poll = _poll(run, invite)
        status = poll.status if poll.answers else _saved_status(run, invite)
        running = [name for name, (_, state) in run.parts().items() if state.is_active]
    if run.is_by_hand and poll.answers:
        learners = status.get("learners", {})
        running = [SYNCER, *(name for name in learners if learners[name]["connected"])]
    if poll.answers:
        state = status["health"]["state"]
    elif status.get("phase") == ENDED:
        state = "finished"
    else:
        state = "unknown" if running or run.left else "off"
    return Overview(invite.run, folder.root, state, status, running, run.left)


def _poll(run: FoundRun, invite: Invite) -> Poll:
    parts = run.parts()
    if not (run.is_by_hand or (SYNCER in parts and parts[SYNCER][1].is_active)):
        return Poll({}, "its syncer isn't running")
    tunnel_s = 0 if run.syncer_on in ("", HERE) else 2 * CONNECT_S
    try:
        with run.reaching(invite) as watcher:
            poll = watcher.poll()
            while not poll.answers and poll.silent_s < tunnel_s:
                time.sleep(POLL_S)
                poll = watcher.poll()
    except (EngineError, RefusedHereError) as error:
        return Poll({}, str(error))
    return poll


def _saved_status(run: FoundRun, invite: Invite) -> Status:
    """What the syncer has last saved, if this machine can get at its disk."""
    if invite.store or run.syncer_on in ("", HERE):
        return _status_in(run.folder.blobs())
    if run.syncer_on in run.left:
        return {}
    log = syncers_store(invite.run, invite.run_id)
    documents = [log / "doc" / name for name in (STATUS, HISTORY)]
    with suppress(EngineError), TemporaryDirectory() as copy:
        for node in run.places[run.syncer_on].files(SYNCER):
            files = [file for file in node.listed() if file.path.parent in documents]
            node.download({file: Path(copy, file.path.relative_to(log)) for file in files})
        return _status_in(store_at(copy))
    return {}


def _status_in(blobs: Blobs) -> Status:
    return load_history(blobs).status or load_status(blobs)
