"""How a site's training process has ended, as it reports to its supervisor.

The *supervisor* is the process that started the site's command, and decides whether to restart it
(`launcher/node/endings.py`). An exit code would say too little, so the process reports one of these
types. (How the whole run has ended is in `states.py`.)

    outcome     the script's code after training   the supervisor
    RunEnded    runs                               exits with 0, or with 2 if that code fails
    PartDone    runs                               exits with 0, or with 2 if that code fails
    SentHome    doesn't run                        exits with 2, which no scheduler restarts
    Refused     doesn't run                        exits with 2
    Preempted   doesn't run                        exits with 75, if it was told to stop too
    Crashed                                        restarts the command, as when nothing is reported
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
    """The site's training loop has ended by itself, after `steps` steps."""

    steps: int
    is_certain: bool = True
    """False if this is only inferred from the process exiting: a script may also catch an error and
    then exit."""
    ends_run: bool = True
    """Whether the run ends when all sites' loops have. False in a run that was started by hand with
    a length of its own, which waits for more sites."""
    position: str = ""
    """Where the loop stopped (`position_of`), in case an error was the cause after all."""


@dataclass(frozen=True, slots=True)
class SentHome:
    """The run has told the site to exit: the run is suspended, or the site's work isn't getting
    merged.
    """

    why: str
    encoded_problem: str = ""
    """The facts behind `why`, if it describes a problem (`problems.encode`)."""


@dataclass(frozen=True, slots=True)
class Refused:
    """The site can't take part, because of a mistake that a restart won't fix."""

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
    """The step at which the loop raised an error (`position_of`); empty if something else was the
    cause."""
    why: str = ""
    is_outage: bool = False
    """Whether the process couldn't reach the run, which isn't the command's fault."""
    is_hung: bool = False
    """Whether the run has stopped the site for taking no steps. Its loop may never notice."""


SiteOutcome = RunEnded | PartDone | SentHome | Refused | Preempted | Crashed


def outcome_of(reason: Reason, failed: bool, may_restart: bool = False) -> SiteOutcome | None:
    """The outcome for a `LearnerCore` that has stopped for this reason.

    None if the learner left without an error before the run ended: then only the training loop
    knows why. A failure without a rule of its own below is a refusal, or a crash if the caller
    knows that a restart may help (`may_restart`).
    """
    if not failed:
        return RunEnded() if reason.code == ENDED else None
    if reason.code in (SUSPENDED, STALLED):  # stalled: the site's work isn't getting merged
        return SentHome(str(reason), reason.encoded_problem)
    if reason.code == HUNG:
        return Crashed(why=str(reason), is_hung=True)
    return Crashed() if may_restart else Refused(str(reason), reason.encoded_problem)


def position_of(plan: Plan | None, own_steps: int, run_step: int) -> str:
    """Describe the step that a loop has reached. If two crashes have the same position, the
    supervisor assumes the same cause and stops restarting.

    A restarted trainer goes on from the run's progress, so its position is `run_step`. A loop that
    runs to its own end restarts from its beginning or its own checkpoint, so its position is its
    own step. The result is empty before the first step.
    """
    if not own_steps:
        return ""
    if plan is None or not plan.assignment.ends_itself:  # a trainer, which the run stops
        return f"step {run_step:,} of the run"
    length = f" of {plan.job.total_steps:,}" if plan.job.total_steps else ""
    steps_in_checkpoint = plan.job.steps_done
    return f"step {steps_in_checkpoint + own_steps:,}{length}"


def decisive(outcomes: Iterable[SiteOutcome]) -> SiteOutcome | None:
    """The outcome that counts if a site's processes report several: the lowest rank, and among
    equal ranks the first.
    """

    def rank(outcome: SiteOutcome) -> int:
        match outcome:
            case Refused():
                return 0
            case SentHome():
                return 1
            case RunEnded():
                return 2
            case PartDone(is_certain=True):
                return 3  # above a crash, which can then only have happened after training
            case Crashed():
                return 4 if outcome.why or outcome.position else 5  # prefer one with details
            case PartDone():
                return 6  # only inferred, so another process's crash is more credible
            case Preempted():
                return 7

    return min(outcomes, key=rank, default=None)
