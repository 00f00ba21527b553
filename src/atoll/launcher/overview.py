"""How a run is doing, for `atoll watch` and `atoll ls`. Nothing here changes the run."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from atoll.common.observe.dashboard.history import load_history
from atoll.common.observe.status import Status
from atoll.common.watcher import Poll, RefusedHereError, Watcher
from atoll.core.reasons import ENDED
from atoll.launcher.config.run_folder import RunFolder, invite_at
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.core import POLL_S
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.found_run import FoundRun, found_run
from atoll.launcher.health import UNKNOWN, with_restarts_noted, with_unknown_health
from atoll.launcher.node.tunnel import CONNECT_S
from atoll.launcher.syncer_access import read_saved_status

ASK_AGAIN_S = 15.0
"""While something is wrong, the places are asked this often."""
REPEAT_UP = "repeat `atoll up`"


class RunMonitor:
    """Follows a run of `atoll up` through its places. See `monitoring`."""

    def __init__(self, run: FoundRun, stack: ExitStack) -> None:
        self.run, self._stack = run, stack
        self.watcher = Watcher(invite_at(run.folder.root))
        self._reached = ""
        """The place and the ID of the syncer that `watcher` asks. A move changes them."""
        self._asked_s = time.monotonic()

    def poll(self) -> Poll:
        """The status, with the verdict of `health.py`. This may take some seconds."""
        poll = self._ask_syncer()
        is_wrong = not poll.answers or poll.status.get("missing")
        if is_wrong and time.monotonic() > self._asked_s + ASK_AGAIN_S:
            self.run.find([])
            self._asked_s = time.monotonic()
        states = self.run.states()
        if poll.answers or poll.status.get("phase") == ENDED:
            return replace(poll, status=with_restarts_noted(poll.status, states, REPEAT_UP))
        return replace(
            poll, status=with_unknown_health(poll.status, states, self.run.syncer_on, REPEAT_UP)
        )

    def _ask_syncer(self) -> Poll:
        run, on = self.run, self.run.syncer_on
        syncer, tunnel_s = run.states().get(SYNCER), 0
        try:
            if self._reached != f"{on} {run.folder.run_id}" and (
                syncer or self.watcher.invite.store
            ):
                self.watcher = self._stack.enter_context(run.reaching(invite_at(run.folder.root)))
                self._reached = f"{on} {run.folder.run_id}"
                is_tunnel = syncer and syncer.is_active and on != HERE and not self.watcher.blobs
                tunnel_s = 2 * CONNECT_S if is_tunnel else 0
            if not self._reached:
                return Poll({}, run.left.get(on, "its syncer isn't there"))
            if syncer and not syncer.is_active and self.watcher.blobs is None:
                read_saved_status(self.watcher, run.places[on], self._stack)
            poll = self.watcher.poll()
            while not poll.answers and poll.silent_s < tunnel_s:
                time.sleep(POLL_S)
                poll = self.watcher.poll()
        except (EngineError, RefusedHereError) as error:
            return Poll({}, str(error))
        if tunnel_s and not poll.answers:  # it may have exited since we saw it, as at a run's end
            run.find([])
            return self._ask_syncer()
        return poll


@contextmanager
def monitoring(folder: RunFolder) -> Iterator[RunMonitor]:
    """Reach a run as `atoll up` does."""
    with found_run(invite_at(folder.root).run, folder, [], "") as run, ExitStack() as stack:
        yield RunMonitor(run, stack)


@dataclass(frozen=True)
class Overview:
    """A line of `atoll ls`."""

    name: str
    folder: Path
    state: str
    """The run's health, or "off" if it isn't over, and nothing of it is running."""
    status: Status
    """The newest one that can be had. It may be empty."""
    running: list[str]
    unreachable: dict[str, str]
    """The places that didn't answer, and why."""


def overview_of(folder: RunFolder) -> Overview:
    """Ask the run's places and its syncer."""
    if not folder.places.exists():
        return _started_by_hand(folder)
    with monitoring(folder) as monitor:
        status, run = monitor.poll().status, monitor.run
    running = [name for name, state in run.states().items() if state.is_active]
    state = status["health"]["state"]
    if state == UNKNOWN and not (running or run.left):
        state = "off"
    return Overview(run.name, folder.root, state, status, running, run.left)


def _started_by_hand(folder: RunFolder) -> Overview:
    invite, blobs = invite_at(folder.root), folder.blobs()
    poll = Poll({}, "another run's syncer has its address")
    with suppress(RefusedHereError):
        poll = Watcher(invite, blobs).poll()
    status = poll.status or load_history(blobs).status
    learners = status.get("learners", {})
    running = [SYNCER, *(name for name in learners if learners[name]["connected"])]
    state = status["health"]["state"] if poll.status else "off"
    return Overview(invite.run, folder.root, state, status, running if poll.answers else [], {})
