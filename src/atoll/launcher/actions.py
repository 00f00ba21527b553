"""The input and the output of `LaunchCore.handle`, which makes the decisions of `atoll up`.

The driver (`up.py`) polls the run, passes an `Observation` to the core, and carries out the actions
that it gets back. A *part* is the syncer or a site, and its *place* is the machine or cluster where
it runs.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from atoll.common.observe.status import Status
from atoll.launcher.node.part import PartState


@dataclass(frozen=True, slots=True)
class Observation:
    """The result of one poll of the syncer and of some places."""

    now_s: float
    """The time of the poll, on the driver's clock."""
    status: Status = field(default_factory=Status)
    why_silent: str = ""
    """Why the syncer didn't answer, in which case `status` is its last known one. Else empty."""
    states: Mapping[str, Mapping[str, PartState]] = field(default_factory=dict)
    """For each place that answered, the state of each part there, by name."""
    errors: Mapping[str, str] = field(default_factory=dict)
    """The error of each place that was polled but didn't answer."""
    silent_s: float = 0.0
    """For how long the syncer hasn't answered."""


@dataclass(frozen=True, slots=True)
class Show:
    """Show the message "`name` `what`" to the user, with `lines` below it."""

    name: str
    what: str
    lines: str = ""


@dataclass(frozen=True, slots=True)
class Fail:
    """End `atoll up` with an error about the part `name`, or about the run if `name` is empty.

    If `why` is empty, the driver takes the reason from the part's state and log.
    """

    name: str
    why: str = ""


@dataclass(frozen=True, slots=True)
class PartAction:
    """Do something about the part `name`.

    show_start     show the last line that the starting site has printed
    show_crash     show the traceback of a crash, after which the part is restarted
    show_failure   show why the site has failed permanently
    show_results   show the last lines of the finished site
    stop           stop the site, which is no longer needed
    finish         tell the syncer that the site's training loop has ended
    give_up        tell the syncer that the site has failed permanently
    """

    verb: Literal[
        "show_start", "show_crash", "show_failure", "show_results", "stop", "finish", "give_up"
    ]
    name: str


Action = Show | Fail | PartAction
