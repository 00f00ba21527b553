"""What a supervisor does when its command has ended. This has no clock, and calls nobody.

The command's own exit code says little: torchrun turns every code into 1, and a script that never
joined exits with 0. So the decision rests on what its processes report (`core/outcomes.py`).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple, assert_never

from atoll.common.protocol import site
from atoll.core import problems
from atoll.core.explain import BY_HAND, Audience, explain
from atoll.core.outcomes import (
    Crashed,
    PartDone,
    Preempted,
    Refused,
    RunEnded,
    SentHome,
    SiteOutcome,
    decisive,
)
from atoll.launcher.node.restarts import FailedStart, Restarts

NO_PYTHON = (
    "no Python process has loaded Atoll's hook. The command has to pass on the environment, so "
    "put `atoll run` inside docker, ssh, sudo or srun, and don't use `python -I` or `-E`"
)
NO_TRAINING = (
    "it hasn't started a Trainer or taken a step with a torch optimizer. If it resumes from a "
    "checkpoint that has nothing left to train, move that checkpoint away"
)
MAY_BE_OVER = "If the run has ended meanwhile, there is nothing left to do for this site"


class ExitReason(NamedTuple):
    """The supervisor's exit code, and its reason."""

    code: int
    why: str
    is_sent_home: bool = False
    """Whether the run has sent the site away, so that its command hasn't failed."""
    encoded_problem: str = ""
    """The facts behind `why`, for `atoll up` (`problems.encode`)."""


STOPPED = ExitReason(site.TOLD_TO_STOP, "it was told to stop")
RUN_IS_OVER = ExitReason(0, "the run is over")
LEFT_EARLY = ExitReason(
    site.MISTAKE,
    "the command has finished, but the run isn't over. Let its loop run for longer than the run, "
    "or end the run with `atoll down`",
)


@dataclass(slots=True)
class Attempt:
    """What is known about one start of the command."""

    exit_code: int | None = None
    """Its exit code, or minus the signal that killed it. None if we had to stop it."""
    events: list[site.SiteEvent] = field(default_factory=list)
    worked_s: float = 0.0
    """How long ago it has joined."""
    is_stopped: bool = False
    """Whether the supervisor was told to stop meanwhile."""

    def has(self, kind: site.Kind) -> bool:
        """Whether any process has reported this."""
        return any(event.kind == kind for event in self.events)

    @property
    def outcome(self) -> SiteOutcome | None:
        """How its processes say that they have ended. A script may go on after a failed join, or
        train a second time, so what has happened before that doesn't count.
        """
        found: list[tuple[int, SiteOutcome]] = []
        for event in self.events:
            if event.kind == "joined":
                found = [each for each in found if not isinstance(each[1], Refused | Crashed)]
            elif event.kind == "stepped":
                found = [each for each in found if each[0] != event.pid]
            elif event.outcome is not None:
                found.append((event.pid, event.outcome))
        return decisive(outcome for _, outcome in found)

    @property
    def has_seen_end(self) -> bool:
        """Whether a process has left because the run is over, whatever it has done since."""
        return any(event.outcome == RunEnded() for event in self.events)

    @property
    def finished_steps(self) -> int | None:
        """The steps of its loop, if that has ended by itself, and the run should hear of it."""
        done = self.outcome
        is_done = isinstance(done, PartDone) and (done.is_certain or self.exit_code == 0)
        return done.steps if isinstance(done, PartDone) and is_done and done.ends_run else None

    @property
    def has_learner(self) -> bool:
        """Whether a process has joined, and not left yet."""
        latest = {each.pid: each.kind for each in self.events if each.kind in ("joined", "left")}
        return "joined" in latest.values()

    @property
    def is_dismissed(self) -> bool:
        """Whether the run has stopped it. If its loop hangs, it won't exit by itself."""
        outcome = self.outcome
        return isinstance(outcome, SentHome) or (isinstance(outcome, Crashed) and outcome.is_hung)

    @property
    def needed_s(self) -> float:
        """How long its learners need to leave, once they have been told to."""
        return max((float(event.text) for event in self.events if event.kind == "needs"), default=0)

    @property
    def ending(self) -> str:
        """How it has ended, as in "the command ..."."""
        if self.exit_code is not None and self.exit_code < 0:
            return f"was killed by signal {-self.exit_code}"
        return f"exited with code {self.exit_code}"

    @property
    def why_not_joining(self) -> str:
        """Why none of a site's processes has tried to join the run."""
        return NO_TRAINING if self.has("python") else NO_PYTHON

    def as_failure(self, has_progressed: bool) -> FailedStart:
        """What the rule for restarts needs to know."""
        outcome = self.outcome
        crash = outcome if isinstance(outcome, Crashed) else Crashed()
        is_error = (
            self.exit_code is not None
            and self.exit_code > 0
            and self.exit_code != site.TOLD_TO_STOP
        )
        has_crashed = is_error and not crash.is_outage
        position = outcome.position if isinstance(outcome, Crashed | PartDone) else ""
        return FailedStart(
            self.worked_s,
            has_progressed or crash.is_hung,
            crash.is_outage,
            was_killed=self.exit_code is not None and self.exit_code < 0,
            position=position if has_crashed else "",
            why=crash.why or f"the command {self.ending}",
            has_crashed=has_crashed,
        )


def after_attempt(
    attempt: Attempt, start_s: float = 0.0, audience: Audience = BY_HAND
) -> ExitReason | FailedStart:
    """Why a site's job is over, or how this start has failed. See `CommandLine` for `start_s`."""
    outcome, has_succeeded = attempt.outcome, attempt.exit_code == 0
    match outcome:
        case Refused(why, problem):
            return ExitReason(site.MISTAKE, why, encoded_problem=problem)
        case SentHome(why, problem):
            return ExitReason(site.MISTAKE, why, is_sent_home=True, encoded_problem=problem)
        case RunEnded() if has_succeeded:
            return RUN_IS_OVER
        case _ if attempt.is_stopped:
            return ExitReason(site.TOLD_TO_STOP, "it was told to stop, and has left the run")
        case RunEnded():
            why = f"the run is over, but then the command {attempt.ending}"
            return ExitReason(site.MISTAKE, explain(problems.ModelNotSaved(why), audience))
        case PartDone(ends_run=True) if has_succeeded:
            return ExitReason(0, "the command has finished. The run ends when all sites have")
        case PartDone(is_certain=True) if not has_succeeded:
            why = f"the training has finished, but then the command {attempt.ending}"
            return ExitReason(site.MISTAKE, f"{why}: see its output above. The run has its work")
        case PartDone() | Preempted() | Crashed() | None:
            return _after_unfinished(attempt, start_s)
        case _:
            assert_never(outcome)


def _after_unfinished(attempt: Attempt, start_s: float) -> ExitReason | FailedStart:
    if attempt.is_dismissed:
        return attempt.as_failure(has_progressed=True)
    if attempt.exit_code is None:
        why = f"the command hasn't joined within --start-s {start_s:g}"
        return ExitReason(site.MISTAKE, f"{why}: {attempt.why_not_joining}")
    if attempt.exit_code == 0 and attempt.has("joined"):
        return LEFT_EARLY
    if attempt.exit_code in (0, site.MISTAKE) and not attempt.has("joining"):
        why = f"the command {attempt.ending} without joining the run"
        return ExitReason(
            site.MISTAKE, why if attempt.exit_code else f"{why}: {attempt.why_not_joining}"
        )
    return attempt.as_failure(has_progressed=attempt.has("trained"))


def after_failure(restarts: Restarts, failure: FailedStart, now_s: float) -> ExitReason | None:
    """Why the command is given up. With None, it starts again after `restarts.pause_s`."""
    restarts.failed(now_s, failure)
    if restarts.repeated_position:
        why = f"{failure.why}, for the second time at {restarts.repeated_position}"
        return ExitReason(site.MISTAKE, f"{why}: see its output above")
    if restarts.exit_code is None:
        return None
    often = f"{restarts.num_failures} times in a row"
    why = f"{failure.why}, and has failed {often}: see its output above"
    return ExitReason(restarts.exit_code, f"{why}. {MAY_BE_OVER}" if failure.is_outage else why)
