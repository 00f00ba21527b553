"""The file `state.json`, in which a node's supervisor tells `atoll up` how its command is doing.

A node goes through these stages, and skips `unreachable` if the syncer answers at once:

    setting_up ─► unreachable ─► starting ─► running ─► restarting ─► starting ...

Every engine except SkyPilot can read the file. `atoll up` bases its decisions on this state, and
only reads a node's log in order to show it.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import msgspec

from atoll.common.observe.account import Account

STATE = "state.json"
MAX_WARNINGS = 20
"""The most warnings that are passed on to `atoll up`."""
Stage = Literal["setting_up", "unreachable", "starting", "running", "restarting", "only_standby"]


class LastHeard(msgspec.Struct, frozen=True):
    """A few fields of the run's `Status`, from the last time that a site polled the syncer.

    If the syncer's machine is lost, this is all that `atoll up` and `atoll down` know about the
    run.
    """

    progress: float = 0.0
    """The fraction of the run that is trained, from 0 to 1."""
    merges_as_new: bool = False
    """Whether the run merges with the settings for a model that is trained from scratch."""
    training: str = ""
    """The kind of training with which the run began: a code from `core/scaling.py`."""
    has_whole_loops: bool = False
    """Whether the run ends when the sites' own loops end."""
    account: Account = Account()
    """What the run has used and cost so far."""


class BestCheckpoint(msgspec.Struct, frozen=True, order=True):
    """The checkpoint that a site's trainer considers its best. A lower score is better."""

    score: float
    path: str


class NodeState(msgspec.Struct, frozen=True):
    """The contents of `state.json`."""

    stage: Stage = "setting_up"
    """"running" means that a site's command has joined the run, or that the syncer answers. At
    "only_standby", the command has ended, but the run needs this machine as its syncer."""
    why: str = ""
    """Why the syncer is unreachable, or how the command last ended."""
    has_stepped: bool = False
    """Whether the command has taken a step. The syncer's status may show that much later."""
    has_learner: bool = False
    """Whether one of the command's processes has joined the run, and hasn't left yet."""
    num_crashes: int = 0
    """How often the command has failed by itself, and not through a signal or an outage."""
    finished_steps: int | None = None
    """The loop's number of steps, once it has ended by itself and the command has exited."""
    is_sent_home: bool = False
    """Whether the site has exited because the run is suspended, or has stopped this site."""
    encoded_problem: str = ""
    """The problem that has made the site exit, if any (`problems.encode`)."""
    is_writing: bool = False
    """Whether the command has written or sent anything lately (`running_command.IDLE_S`)."""
    warnings: tuple[str, ...] = ()
    """The warnings that Atoll has logged inside the command, for `atoll up` to show."""
    heard: LastHeard = LastHeard()
    best: BestCheckpoint | None = None
    last_error: str = ""
    """The exception with which the command last failed; empty if it didn't crash."""
    standby: Literal["none", "waiting", "serving"] = "none"
    """Whether this site would take over as the syncer, or has (`standby.py`)."""


def node_state_in(text: str) -> NodeState:
    """Parse `state.json`. If the file is empty or invalid, the node counts as still setting up."""
    try:
        return msgspec.json.decode(text, type=NodeState)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return NodeState()


class StateFile:
    """Holds a node's state, and writes each change to `state.json` in the folder `home`.

    Under a plain `atoll run` there is no such folder, and the state stays in memory.
    """

    def __init__(self, home: Path | None = None) -> None:
        self._home, self.state = home, NodeState()
        self._lock = threading.RLock()

    def add_warnings(self, warnings: Iterable[str]) -> None:
        """Add those of these warnings that are new."""
        with self._lock:
            merged = tuple(dict.fromkeys([*self.state.warnings, *warnings]))
            self.update(warnings=merged[:MAX_WARNINGS])

    def update(self, **changes: Any) -> None:
        """Change some fields, and replace the file atomically. Any thread may call this."""
        with self._lock:
            before, self.state = self.state, msgspec.structs.replace(self.state, **changes)
            if self._home is None or self.state == before:
                return
            draft = self._home / f"node-{socket.gethostname()}.new"  # nodes may share the folder
            with suppress(OSError):  # a full disk mustn't stop the training
                draft.write_bytes(msgspec.json.encode(self.state))
                draft.replace(self._home / STATE)
