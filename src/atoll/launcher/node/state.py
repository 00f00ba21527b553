"""What a node tells `atoll up` about itself, in a file that every engine but SkyPilot can read.

    setting_up ─► unreachable ─► starting ─► running ─► restarting ─► starting ...

`up` decides by this state. It only reads a log in order to show it.
"""

from __future__ import annotations

import socket
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import msgspec

from atoll.common.observe.account import Account

STATE = "state.json"


class LastHeard(msgspec.Struct, frozen=True):
    """What a site has last heard of its run. If the syncer's machine vanishes, that is all."""

    progress: float = 0.0
    merges_as_new: bool = False
    training: str = ""
    has_whole_loops: bool = False
    account: Account = Account()


class BestCheckpoint(msgspec.Struct, frozen=True, order=True):
    """The checkpoint that a site's trainer calls its best. A lower score is better."""

    score: float
    path: str


class NodeState(msgspec.Struct, frozen=True):
    """`running` means that the command has joined the run, or that the syncer answers."""

    stage: Literal["setting_up", "unreachable", "starting", "running", "restarting"] = "setting_up"
    why: str = ""
    """Why the syncer is unreachable, or how the command last ended."""
    has_stepped: bool = False
    """Whether the command has taken a step. The run's status may say so many seconds later."""
    has_learner: bool = False
    """Whether one of its processes has joined, and hasn't left yet."""
    num_crashes: int = 0
    """How often the command has failed by itself: not by a signal, or for lack of a syncer."""
    finished_steps: int | None = None
    """Set once the command has exited after its loop had ended by itself."""
    is_sent_home: bool = False
    """Whether the site has exited because the run is suspended, or has stopped it."""
    encoded_problem: str = ""
    """The problem that has made the site exit, if any (`problems.encode`)."""
    is_writing: bool = False
    """Whether the command has written or sent anything lately (`supervisor.IDLE_S`)."""
    warnings: tuple[str, ...] = ()
    """What Atoll has warned of inside the command."""
    heard: LastHeard = LastHeard()
    best: BestCheckpoint | None = None


def node_state_in(text: str) -> NodeState:
    """Read the file. A node that hasn't written one yet is still setting up."""
    try:
        return msgspec.json.decode(text, type=NodeState)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return NodeState()


class StateFile:
    """Keeps the state in a part's folder. Under a plain `atoll run`, there is no such folder."""

    def __init__(self, home: Path | None = None) -> None:
        self._home, self.state = home, NodeState()
        self._lock = threading.Lock()

    def update(self, **changes: Any) -> None:
        """Change some fields. Any thread may call this."""
        with self._lock:
            before, self.state = self.state, msgspec.structs.replace(self.state, **changes)
            if self._home is None or self.state == before:
                return
            new = self._home / f"node-{socket.gethostname()}.new"  # nodes may share the folder
            with suppress(OSError):  # a full disk mustn't stop the training
                new.write_bytes(msgspec.json.encode(self.state))
                new.replace(self._home / STATE)
