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
*attempt* is one start of the command. `attempt.has("joining")` says that one of its processes was
about to connect to the syncer, "joined" that the run admitted it, and "trained" that it has
contributed to the run (`attempt.py`).

This module reads no clock and does no I/O, so simulated tests run the same decisions.
"""

from __future__ import annotations

from typing import NamedTuple, assert_never

from atoll.common.protocol import site
from atoll.core import problems
from atoll.core.explain import BY_HAND, Audience, explain
from atoll.core.outcomes import Crashed, PartDone, Preempted, Refused, RunEnded, SentHome
from atoll.launcher.node.attempt import Attempt
from atoll.launcher.node.restarts import FailedStart, Restarts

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
        # `ends_run` says that the run ends when all sites' loops have.
        case PartDone(ends_run=True) if has_succeeded:
            return ExitReason(0, "the command has finished. The run ends when all sites have")
        # The script has failed after its loop. A restart would train everything again.
        # `is_certain` says that the loop's end wasn't merely inferred from the process exiting.
        case PartDone(is_certain=True) if not has_succeeded:
            why = f"the training has finished, but then the command {attempt.ending}"
            return ExitReason(site.MISTAKE, f"{why}: see its output above. The run has its work")
        case PartDone() | Preempted() | Crashed() | None:
            return _after_unfinished(attempt, start_s)
        case _:
            assert_never(outcome)


def _after_unfinished(attempt: Attempt, start_s: float) -> ExitReason | FailedStart:
    """The rest of `after_attempt`: no outcome settles the matter, so the exit code decides."""
    # The run dismisses a site by sending it home, which was handled above, or because its loop has
    # hung. A restart may cure that.
    if attempt.is_dismissed:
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
