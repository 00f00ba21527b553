"""The states of a run and of its learners, which all three programs use.

`method/phases.py` explains the phases, and `method/roster.py` the states of a learner.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

INITIAL, TRAINING, FINISHING = "initialising", "training", "finishing"
"""The phases of a run that hasn't ended. `reasons.py` has `ENDED` and `SUSPENDED`."""

LIVE, BUSY, AWAY, LEFT = "live", "busy", "away", "left"
"""The states of a learner."""

GAVE_UP = "its command has failed for good"
RETIRED = "it was retired"
"""Why a site has left the run, for people."""

Cause = Literal["trained", "nobody_left", "stopped", "site_missing", "stalled"]
"""Why a run begins to end. `workload/verdict.py` has a table."""
Outcome = Literal["complete", "incomplete", "suspended"]


@dataclass(frozen=True, slots=True)
class Stop:
    """A decision to end the run. `why` is for people."""

    cause: Cause
    why: str


@dataclass(frozen=True, slots=True)
class Ending:
    """How a run has ended. `why` is for people."""

    outcome: Outcome
    why: str
