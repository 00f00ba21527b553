"""Reads the state of a run for `atoll watch` and `atoll ls`. Nothing here changes the run.

There are two sources: the syncer's status, and the *places* (machines or clusters) where `atoll up`
has started the syncer and the sites. The places tell us what is running even if the syncer doesn't
answer. `RunMonitor` polls both, and `overview_of` sums a run up in one line.

A `FoundRun` polls the places, and holds the state of each *part* (the syncer or a site). A
`Watcher` polls the syncer, at the address in the run's *invite*. If the run is in a *store* (a
bucket or shared folder), the watcher reads the status that the syncer saves there instead.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from atoll.common.observe.dashboard.past import load_history
from atoll.common.observe.status import Status
from atoll.common.syncer_client import RefusedHereError
from atoll.common.watcher import Poll, Watcher
from atoll.core.reasons import ENDED
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.found_run import FoundRun, found_run
from atoll.launcher.health import UNKNOWN, with_restarts_noted, with_unknown_health
from atoll.launcher.node.part import NOT_THERE, PartState
from atoll.launcher.node.tunnel import CONNECT_S
from atoll.launcher.syncer_access import read_saved_status
from atoll.launcher.timeouts import POLL_S

PLACES_POLL_S = 15.0
"""How often the places are polled while a site is missing or the syncer doesn't answer."""
REPEAT_UP = "repeat your `atoll up` command"
"""How the advice in a run's health tells the user to start parts again."""


class RunMonitor:
    """Polls a run that `atoll up` has started. Create it with `monitoring`."""

    def __init__(self, run: FoundRun, stack: ExitStack) -> None:
        self.run = run
        self._stack = stack
        """Closes the tunnels and deletes the downloaded files when monitoring ends."""
        self.watcher = Watcher(invite_at(run.folder.root))
        self._connected_to = ""
        """The place and run ID of the syncer that `watcher` polls. They change if the syncer moves.
        Empty until `_connect` has succeeded.
        """
        self._places_polled_s = time.monotonic()

    def poll(self) -> Poll:
        """Poll the syncer, and add what the places know to its status. This may take seconds.

        The health may then say that missing sites are starting, or be "unknown" if the syncer of an
        unfinished run doesn't answer.
        """
        poll = self._ask_syncer()
        needs_explanation = not poll.answers or poll.status.get("missing")
        if needs_explanation and time.monotonic() > self._places_polled_s + PLACES_POLL_S:
            self.run.refresh()
            self._places_polled_s = time.monotonic()
        states = self.run.states()
        if poll.answers or poll.status.get("phase") == ENDED:
            return replace(poll, status=with_restarts_noted(poll.status, states, REPEAT_UP))
        if self.run.syncer_place in self.run.parts_by_place:  # the syncer's machine has answered
            states.setdefault(SYNCER, NOT_THERE)
        return replace(
            poll, status=with_unknown_health(poll.status, states, self.run.syncer_place, REPEAT_UP)
        )

    def _ask_syncer(self) -> Poll:
        """Poll the syncer, connecting first if needed. If it has exited, read its last status."""
        run = self.run
        place = run.syncer_place
        syncer = run.states().get(SYNCER)
        try:
            has_new_tunnel = self._connect(syncer)
            if not self._connected_to:
                return Poll({}, why=run.failed_places.get(place, "its syncer isn't there"))
            if syncer and not syncer.is_active and not self._can_read_saved_status:
                read_saved_status(self.watcher, run.places[place], self._stack)
            poll = self.watcher.poll()
            # A new SSH tunnel takes a moment to open.
            tunnel_wait_s = 2 * CONNECT_S if has_new_tunnel else 0
            while not poll.answers and poll.silent_s < tunnel_wait_s:
                time.sleep(POLL_S)
                poll = self.watcher.poll()
        except (EngineError, RefusedHereError) as error:
            return Poll({}, why=str(error))
        if has_new_tunnel and not poll.answers:
            # The syncer may have exited since its place was polled, as it does at a run's end.
            run.refresh()
            return self._ask_syncer()  # this only repeats again if the syncer has moved meanwhile
        return poll

    @property
    def _can_read_saved_status(self) -> bool:
        """Whether `watcher` has access to the syncer's files, or to a downloaded copy."""
        return self.watcher.blobs is not None

    def _connect(self, syncer: PartState | None) -> bool:
        """Point `watcher` at the syncer's current place, unless it is connected there already.

        `syncer` is None if it wasn't found. Returns whether this has begun to open an SSH tunnel.
        """
        run = self.run
        target = f"{run.syncer_place} {run.folder.run_id}"
        can_connect = syncer is not None or bool(self.watcher.invite.store)
        if self._connected_to == target or not can_connect:
            return False
        self.watcher = self._stack.enter_context(run.open_watcher(invite_at(run.folder.root)))
        self._connected_to = target
        runs_remotely = syncer is not None and syncer.is_active and run.syncer_place != HERE
        return runs_remotely and not self._can_read_saved_status


@contextmanager
def monitoring(folder: RunFolder) -> Iterator[RunMonitor]:
    """Yield a monitor for the run in `folder`, and close its connections afterwards."""
    name = invite_at(folder.root).run
    with found_run(name, folder, named_places=[], store="") as run, ExitStack() as stack:
        yield RunMonitor(run, stack)


@dataclass(frozen=True)
class Overview:
    """One run's line in the output of `atoll ls`."""

    name: str
    folder: Path
    state: str
    """The run's health, or "off" if the run is unfinished but nothing of it is running."""
    status: Status
    """The newest status that is available. It may be empty."""
    running: list[str]
    """The names of the sites that are running or queued, and "syncer" if it is."""
    unreachable: dict[str, str]
    """The places that didn't answer, and why."""


def overview_of(folder: RunFolder) -> Overview:
    """Poll the run in `folder` once, and sum it up."""
    if not folder.is_launched:
        return _overview_of_manual_run(folder)
    with monitoring(folder) as monitor:
        status, run = monitor.poll().status, monitor.run
    running = [name for name, state in run.states().items() if state.is_active]
    state = status["health"]["state"]
    if state == UNKNOWN and not (running or run.failed_places):
        state = "off"
    return Overview(run.name, folder.root, state, status, running, run.failed_places)


def _overview_of_manual_run(folder: RunFolder) -> Overview:
    """Sum up a run that wasn't started by `atoll up`. Only its syncer knows its sites."""
    invite, saved_files = invite_at(folder.root), folder.blobs()
    try:
        poll = Watcher(invite, saved_files).poll()
    except RefusedHereError:
        poll = Poll({}, why="another run's syncer has its address")
    status = poll.status or load_history(saved_files).status
    learners = status.get("learners", {})
    running = [SYNCER, *(name for name in learners if learners[name]["connected"])]
    state = status["health"]["state"] if poll.status else "off"
    if not poll.answers:  # an old status doesn't show what is running now
        running = []
    return Overview(invite.run, folder.root, state, status, running, unreachable={})
