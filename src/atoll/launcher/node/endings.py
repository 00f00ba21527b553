"""Decides what a supervisor does when a site's command has ended: exit, or start it again.

The command's own exit code says little: torchrun turns every error into 1, and a script that never
joined the run exits with 0. So each training process reports a typed *outcome*
(`core/outcomes.py`), and `after_attempt` matches on that. For example:

    outcome     command's exit code    the supervisor
    RunEnded    0                      exits with 0
    RunEnded    1                      exits with 2: the script may not have saved the model
    Refused     any                    exits with 2, and prints the reason
    Crashed     1                      starts the command again, unless `after_failure` gives up

Exit code 2 is `site.MISTAKE`: the user has to fix something. 75 is `site.TOLD_TO_STOP`. An
*attempt* is one start of the command.

Besides its outcome, a process reports these *events*, in order:

    python     a Python interpreter has started
    joining    the learner (Atoll's part of the process) is about to connect to the syncer
    joined     the run has admitted it
    stepped    it has taken its first step
    trained    it has taken some steps, and merging has begun (or the syncer is unreachable)
    left       it has left the run

This module reads no clock and does no I/O, so simulated tests run the same decisions.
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
    """The code with which the supervisor exits, and the reason that it prints."""

    code: int
    why: str
    is_sent_home: bool = False
    """Whether the run is suspended or has stopped this site. Then the command hasn't failed."""
    encoded_problem: str = ""
    """The facts behind `why` (`problems.encode`), so that `atoll up` can word its own advice."""


STOPPED = ExitReason(site.TOLD_TO_STOP, "it was told to stop")
RUN_IS_OVER = ExitReason(0, "the run is over")
LEFT_EARLY = ExitReason(
    site.MISTAKE,
    "the command has finished, but the run isn't over. Let its loop run for longer than the run, "
    "or end the run with `atoll down`",
)


@dataclass(slots=True)
class Attempt:
    """What the supervisor knows about one start of the command."""

    exit_code: int | None = None
    """The command's exit code, or minus the signal that killed it. None if the command was still
    running when the supervisor stopped waiting for it.
    """
    events: list[site.SiteEvent] = field(default_factory=list)
    """What the command's processes have reported, oldest first (`common/protocol/site.py`)."""
    worked_s: float = 0.0
    """For how long the command has run since it joined the run."""
    is_stopped: bool = False
    """Whether a signal told the supervisor to stop during this attempt."""

    def has(self, kind: site.Kind) -> bool:
        """Whether any of the command's processes has reported an event of this kind."""
        return any(event.kind == kind for event in self.events)

    @property
    def outcome(self) -> SiteOutcome | None:
        """The outcome that counts for the whole command; None if no process has reported one.

        A script may catch an error and join again, or train a second time. So a later join cancels
        earlier failures, and a later first step cancels that process's earlier outcomes.
        """
        reports: list[site.SiteEvent] = []
        for event in self.events:
            if event.kind == "joined":
                reports = [old for old in reports if not isinstance(old.outcome, Refused | Crashed)]
            elif event.kind == "stepped":
                reports = [old for old in reports if old.pid != event.pid]
            elif event.kind == "outcome":
                reports.append(event)
        return decisive(outcome for report in reports if (outcome := report.outcome) is not None)

    @property
    def has_seen_end(self) -> bool:
        """Whether any process has left because the run is over, even if it has failed since."""
        return any(event.outcome == RunEnded() for event in self.events)

    @property
    def finished_steps(self) -> int | None:
        """The number of steps, if the loop has ended by itself and that may end the run.

        If that end was only inferred from the process exiting, the exit code has to confirm it.
        """
        match self.outcome:
            case PartDone(ends_run=True) as done if done.is_certain or self.exit_code == 0:
                return done.steps
        return None

    @property
    def has_learner(self) -> bool:
        """Whether a process has joined, and not left yet."""
        latest = {each.pid: each.kind for each in self.events if each.kind in ("joined", "left")}
        return "joined" in latest.values()

    @property
    def is_dismissed(self) -> bool:
        """Whether the run has told this site to stop. A hung command won't exit by itself."""
        outcome = self.outcome
        return isinstance(outcome, SentHome) or (isinstance(outcome, Crashed) and outcome.is_hung)

    @property
    def needed_s(self) -> float:
        """The most time that any process has asked for to leave the run after a stop signal."""
        requests_s = (float(event.text) for event in self.events if event.kind == "needs")
        return max(requests_s, default=0)

    @property
    def ending(self) -> str:
        """How the command has ended, as words that complete "the command ..."."""
        if self.exit_code is not None and self.exit_code < 0:
            return f"was killed by signal {-self.exit_code}"
        return f"exited with code {self.exit_code}"

    @property
    def why_not_joining(self) -> str:
        """The likely reason, for the user, why no process has tried to join the run."""
        return NO_TRAINING if self.has("python") else NO_PYTHON

    def as_failure(self, has_progressed: bool) -> FailedStart:
        """Summarize this attempt for the restart rule (`restarts.py`).

        `has_progressed` says whether it has contributed to the run. An *outage* means that the run
        was unreachable, and a *position* is the step at which the loop stopped. Two crashes at one
        position end the restarts, so it is only passed on if the command itself has failed.
        """
        outcome = self.outcome
        crash = outcome if isinstance(outcome, Crashed) else Crashed()
        has_error_code = (self.exit_code or 0) > 0 and self.exit_code != site.TOLD_TO_STOP
        has_crashed = has_error_code and not crash.is_outage
        position = outcome.position if isinstance(outcome, Crashed | PartDone) else ""
        return FailedStart(
            worked_s=self.worked_s,
            has_progressed=has_progressed or crash.is_hung,
            is_outage=crash.is_outage,
            was_killed=self.exit_code is not None and self.exit_code < 0,
            position=position if has_crashed else "",
            why=crash.why or f"the command {self.ending}",
            has_crashed=has_crashed,
        )


def after_attempt(
    attempt: Attempt, start_s: float = 0.0, audience: Audience = BY_HAND
) -> ExitReason | FailedStart:
    """Return why the supervisor exits, or a `FailedStart` if the command may be restarted.

    `audience` says how to word advice: for a user of `atoll up`, or of `atoll run`.
    `start_s` is the time that the command had for joining. It only appears in a message.
    """
    outcome, has_succeeded = attempt.outcome, attempt.exit_code == 0
    match outcome:
        # The run won't admit this site, for example because its model differs.
        case Refused(why, problem):
            return ExitReason(site.MISTAKE, why, encoded_problem=problem)
        # The run is suspended, or has stopped this site because its work isn't merged.
        case SentHome(why, problem):
            return ExitReason(site.MISTAKE, why, is_sent_home=True, encoded_problem=problem)
        case RunEnded() if has_succeeded:
            return RUN_IS_OVER
        # After a stop signal, any error below is probably caused by that signal.
        case _ if attempt.is_stopped:
            return ExitReason(site.TOLD_TO_STOP, "it was told to stop, and has left the run")
        case RunEnded():
            why = f"the run is over, but then the command {attempt.ending}"
            return ExitReason(site.MISTAKE, explain(problems.ModelNotSaved(why), audience))
        # The script's loop has reached its own end, while other sites may still train.
        case PartDone(ends_run=True) if has_succeeded:
            return ExitReason(0, "the command has finished. The run ends when all sites have")
        # The script has failed after its loop. A restart would train everything again.
        case PartDone(is_certain=True) if not has_succeeded:
            why = f"the training has finished, but then the command {attempt.ending}"
            return ExitReason(site.MISTAKE, f"{why}: see its output above. The run has its work")
        case PartDone() | Preempted() | Crashed() | None:
            return _after_unfinished(attempt, start_s)
        case _:
            assert_never(outcome)


def _after_unfinished(attempt: Attempt, start_s: float) -> ExitReason | FailedStart:
    """The rest of `after_attempt`: no outcome settles the matter, so the exit code decides."""
    if attempt.is_dismissed:  # `SentHome` was handled, so its loop has hung. A restart may help
        return attempt.as_failure(has_progressed=True)
    match attempt.exit_code:
        case None:  # the supervisor has stopped waiting for it
            why = f"the command hasn't joined within --start-s {start_s:g}"
            return ExitReason(site.MISTAKE, f"{why}: {attempt.why_not_joining}")
        # The script has ended without an error, although the run needs more steps.
        case 0 if attempt.has("joined"):
            return LEFT_EARLY
        case 0 if not attempt.has("joining"):
            why = f"the command {attempt.ending} without joining the run"
            return ExitReason(site.MISTAKE, f"{why}: {attempt.why_not_joining}")
        # Probably a wrong option, which a restart won't fix: argparse also exits with 2.
        case site.MISTAKE if not attempt.has("joining"):
            why = f"the command {attempt.ending} without joining the run"
            return ExitReason(site.MISTAKE, why)
    return attempt.as_failure(has_progressed=attempt.has("trained"))


def after_failure(restarts: Restarts, failure: FailedStart, now_s: float) -> ExitReason | None:
    """Record a failure in `restarts`, and return the reason to give up, if there is one.

    With None, the supervisor starts the command again after `restarts.pause_s`.
    """
    restarts.failed(now_s, failure)
    if restarts.repeated_position:  # it has crashed twice at the same step
        why = f"{failure.why}, for the second time at {restarts.repeated_position}"
        return ExitReason(site.MISTAKE, f"{why}: see its output above")
    if restarts.exit_code is None:  # it hasn't failed often enough to give up
        return None
    how_often = f"{restarts.num_failures} times in a row"
    why = f"{failure.why}, and has failed {how_often}: see its output above"
    return ExitReason(restarts.exit_code, f"{why}. {MAY_BE_OVER}" if failure.is_outage else why)
