"""What a supervisor (`supervisor.py`) needs to know about the program that it keeps running.

There are two implementations: a site's training command (`site_program.py`) and the syncer
(`syncer_program.py`). An *attempt* is one start of the program's command.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from atoll.core.settings import LEAVE_S
from atoll.launcher.node.attempt import Attempt
from atoll.launcher.node.endings import ExitReason
from atoll.launcher.node.restarts import FailedStart


@dataclass(frozen=True, slots=True)
class CommandLine:
    """A command to start, with its environment and time limits."""

    words: Sequence[str]
    env: dict[str, str] = field(default_factory=dict)
    leave_s: float = LEAVE_S
    """How long the command gets after a stop signal, unless its learners ask for more time."""
    start_s: float = 0.0
    """How long the command may take to begin joining the run; 0 means no limit."""
    keeps_stdout: bool = False
    """Whether the caller needs standard output for itself. The command then prints to stderr."""


class Program(Protocol):
    """The part of supervising that differs between a site and the syncer."""

    def command(self) -> CommandLine | ExitReason:
        """What to start next, or why there is nothing left to do."""

    def why_not_joining(self, attempt: Attempt) -> str:
        """The likely reason, for the user, why the command hasn't tried to join the run."""

    def joined(self) -> None:
        """Called once in each attempt, when the command has joined the run."""

    def ended(self, attempt: Attempt) -> ExitReason | FailedStart:
        """Called when the command's processes are gone.

        Returns why the supervisor exits, or a `FailedStart` if the command may be restarted.
        """
