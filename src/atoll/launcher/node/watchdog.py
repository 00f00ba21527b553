"""When a site only costs money, and has to be stopped. This has no clock, and calls nobody.

the site                                    exit code
is still loading when the run ends          0
is still loading when the run is suspended  2
hasn't heard from the syncer for long       2, since nobody may be left to end it
has a command that is frozen                2
has a command that hangs after the end      2
"""

from __future__ import annotations

from atoll.common.protocol import site
from atoll.common.watcher import Poll
from atoll.core import problems
from atoll.core.explain import UP, explain
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.launcher.node.endings import ExitReason
from atoll.launcher.node.part import Part
from atoll.launcher.node.state import NodeState

SAVING_S = 3600.0
"""After the run's end, a command gets this long in any case, and then for as long as it writes."""
HUNG = ExitReason(
    site.MISTAKE,
    "the command was stopped: it had gone quiet without exiting, long after the run's end",
)
FROZEN = "the command was stopped: it hadn't answered the run for max_alone_s = {:g}"


def is_alone(part: Part, poll: Poll) -> bool:
    """Whether the syncer has been silent for too long."""
    return 0 < part.max_alone_s < poll.silent_s


def why_not_start(part: Part, poll: Poll) -> ExitReason | None:
    """Why a site that has just reached its run doesn't start its command."""
    phase = poll.status.get("phase")
    if phase == ENDED and not (part.continues and poll.answers):
        return ExitReason(0, "the run is over")
    return _sent_home(poll) if phase == SUSPENDED else None


def _sent_home(poll: Poll) -> ExitReason:
    problem = problems.SiteSuspended(poll.status["why"])
    why, encoded = explain(problem, UP), problems.encode(problem)
    return ExitReason(site.MISTAKE, why, is_sent_home=True, encoded_problem=encoded)


class Watchdog:
    """Call `tick` after each poll."""

    def __init__(self, part: Part, now_s: float) -> None:
        self.part = part
        self._going_s = self._present_s = now_s

    def tick(self, poll: Poll, node: NodeState, now_s: float) -> ExitReason | None:
        """Why to stop the site now, if there is a reason."""
        part, phase = self.part, poll.status.get("phase")
        # A process that holds the interpreter's lock for good sends no reports, so the syncer
        # can't tell it from one that has died.
        is_missed = poll.answers and part.name in poll.status.get("missing", ())
        if not (is_missed and node.has_learner):
            self._present_s = now_s
        if 0 < part.max_alone_s < now_s - self._present_s:
            return ExitReason(site.MISTAKE, FROZEN.format(part.max_alone_s))
        is_loading = node.stage != "running"
        if phase == SUSPENDED and is_loading:
            return _sent_home(poll)
        if phase == ENDED:
            # After `atoll up --continue`, the site's new config may make the run longer.
            may_reopen = part.continues and not node.has_stepped
            if is_loading and not may_reopen:
                return ExitReason(0, "the run has ended before this site could join")
            ended_for_s = max(now_s - self._going_s, poll.silent_s)
            return HUNG if ended_for_s > SAVING_S and not node.is_writing else None
        if is_alone(part, poll):
            why = f"the syncer hasn't answered for max_alone_s = {part.max_alone_s:g}"
            return ExitReason(site.MISTAKE, f"{why}. If the run isn't over, repeat `atoll up`")
        self._going_s = now_s
        return None
