"""How a site's process has ended. It tells its supervisor, which decides what follows.

outcome     the script's last lines    the supervisor (`launcher/node/endings.py`)
RunEnded    run                        exits with 0, or with 2 if those lines fail
PartDone    run                        the same
SentHome    don't run                  exits with 2, which no scheduler restarts
Refused     don't run                  exits with 2
Preempted   don't run                  exits with 75, if it was told to stop too
Crashed                                starts the command again. So it does without an outcome
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from atoll.core.plans import Plan
from atoll.core.reasons import ENDED, HUNG, STALLED, SUSPENDED, Reason


@dataclass(frozen=True, slots=True)
class RunEnded:
    """The run is over, and the process has its final model."""


@dataclass(frozen=True, slots=True)
class PartDone:
    """The loop has ended by itself, after so many steps."""

    steps: int
    is_certain: bool = True
    """False if the process is only exiting. A script may catch an error, and exit."""
    ends_run: bool = True
    """False in a run that was started by hand with a length of its own. It waits for more sites."""
    position: str = ""
    """See `Crashed`, in case an error was the cause after all."""


@dataclass(frozen=True, slots=True)
class SentHome:
    """The run is suspended, or has stopped this site because its work doesn't count."""

    why: str
    encoded_problem: str = ""
    """The facts behind `why`, if it describes a problem (`problems.encode`)."""


@dataclass(frozen=True, slots=True)
class Refused:
    """A mistake that a restart won't cure."""

    why: str
    encoded_problem: str = ""
    """The facts behind `why`, if it describes a problem (`problems.encode`)."""


@dataclass(frozen=True, slots=True)
class Preempted:
    """A signal has told the process to leave."""


@dataclass(frozen=True, slots=True)
class Crashed:
    """The process has failed, and a restart may help."""

    position: str = ""
    """Where its loop has failed by itself; empty if something else was the cause."""
    why: str = ""
    is_outage: bool = False
    """Whether it couldn't reach the run, which says nothing about the command."""
    is_hung: bool = False
    """Whether the run has stopped it for taking no steps. Its loop may never notice."""


SiteOutcome = RunEnded | PartDone | SentHome | Refused | Preempted | Crashed


def outcome_of(reason: Reason, failed: bool, may_restart: bool = False) -> SiteOutcome | None:
    """What follows if a learner's core has stopped for this reason. None if its loop has left."""
    if not failed:
        return RunEnded() if reason.code == ENDED else None
    if reason.code in (SUSPENDED, STALLED):
        return SentHome(str(reason), reason.encoded_problem)
    if reason.code == HUNG:
        return Crashed(why=str(reason), is_hung=True)
    return Crashed() if may_restart else Refused(str(reason), reason.encoded_problem)


def position_of(plan: Plan | None, own_steps: int, run_step: int) -> str:
    """Where a loop is, in such a way that two crashes at one position have the same cause.

    A trainer goes on from where the run is. A plain loop starts from its beginning, or from its own
    checkpoint, and then has fewer steps to go.
    """
    if not own_steps:
        return ""
    if plan is None or not plan.assignment.ends_itself:
        return f"step {run_step:,} of the run"
    length = f" of {plan.job.total_steps:,}" if plan.job.total_steps else ""
    return f"step {plan.job.steps_done + own_steps:,}{length}"


def decisive(outcomes: Iterable[SiteOutcome]) -> SiteOutcome | None:
    """The outcome that counts if a site's processes report several. Of equal ones, the first."""

    def rank(outcome: SiteOutcome) -> int:
        match outcome:
            case Refused():
                return 0
            case SentHome():
                return 1
            case RunEnded():
                return 2
            case PartDone(is_certain=True):  # the others can only have failed in their last lines
                return 3
            case Crashed():
                return 4 if outcome.why or outcome.position else 5
            case PartDone():
                return 6
            case Preempted():
                return 7

    return min(outcomes, key=rank, default=None)
