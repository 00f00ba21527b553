"""The phases of a run, the ways in which it can end, and the states of its learners.

The syncer, the learners and the launcher all use these names. `method/phases.py` explains the
phases, and `method/roster.py` the states of a learner. This file is about the run as the syncer
sees it; how a single site's process has ended is in `outcomes.py`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

INITIAL, TRAINING, FINISHING = "initialising", "training", "finishing"
"""The phases of a run that hasn't ended. `reasons.py` has `ENDED` and `SUSPENDED`."""

LIVE, BUSY, AWAY, LEFT = "live", "busy", "away", "left"
"""The states of a learner: training; connected but not stepping; disconnected or silent; gone."""

GAVE_UP = "its command has failed permanently"
RETIRED = "it was retired"
"""Texts for why a site has left the run: it kept failing, or the user removed it."""

Cause = Literal["trained", "nobody_left", "stopped", "site_missing", "stalled"]
"""Why a run begins to end. `workload/verdict.py` has a table."""
Outcome = Literal["complete", "incomplete", "suspended"]
"""Whether enough training was merged. If not, a suspended run goes on when its sites restart."""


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
