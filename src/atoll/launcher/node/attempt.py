"""An *attempt* is one start of a supervised command. `Attempt` records what happened in it.

The supervisor stores the command's exit code, and the *events* that its processes report, normally
in this order:

    python     a Python interpreter has started
    joining    the learner (Atoll's part of the process) is about to connect to the syncer
    joined     the run has admitted it
    stepped    it has taken its first step
    trained    it has taken some steps, and merging has begun (or the syncer is unreachable)
    left       it has left the run

Two more events concern a process's end:

    needs      it was told to stop, and needs `event.text` seconds to leave the run
    outcome    why it has ended, as a type such as `RunEnded` or `Crashed` (`core/outcomes.py`)

The properties of `Attempt` answer questions about these events. `endings.py` then decides whether
to start the command again.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.common.protocol import site
from atoll.core.outcomes import (
    Crashed,
    PartDone,
    Refused,
    RunEnded,
    SentHome,
    SiteOutcome,
    decisive,
)
from atoll.launcher.node.restarts import FailedStart

NO_PYTHON = (
    "no Python process has loaded Atoll's hook. The command has to pass on the environment, so "
    "put `atoll run` inside docker, ssh, sudo or srun, and don't use `python -I` or `-E`"
)
NO_TRAINING = (
    "it hasn't started a Trainer or taken a step with a torch optimizer. If it resumes from a "
    "checkpoint that has nothing left to train, move that checkpoint away"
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
        earlier failures, and a later first step cancels that process's earlier outcomes. If
        several remain, `decisive` picks by a fixed ranking of their types.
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
        """The number of steps, if the loop has ended by itself (`PartDone`); otherwise None.

        This only applies to a run that ends when all its sites' loops have (`ends_run`). If the
        loop's end was only inferred from the process exiting, the exit code has to confirm it.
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
        """Whether the run has told this site to exit, or has stopped it for taking no steps."""
        outcome = self.outcome
        return isinstance(outcome, SentHome) or (isinstance(outcome, Crashed) and outcome.is_hung)

    @property
    def requested_leave_s(self) -> float:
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
        # A process exits with the code `TOLD_TO_STOP` after a stop signal, which is no error.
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
