"""Decides when to stop a site that only wastes machine time.

`run_polling.py` polls the syncer, and hands each result to this module, which reads no clock and
does no I/O. A site is *loading* until its command has joined the run.

    the site                                                      exit code
    is still loading when the run ends                            0
    is still loading when the run is suspended                    2
    hasn't heard from the syncer for `max_alone_s`                2
    has joined, but is listed as missing for `max_alone_s`        2
    writes nothing, over an hour after the run's end              2

Exit code 2 (`site.MISTAKE`) tells a scheduler not to start the site again. `part` is the site's
description from `atoll up`, and its `max_alone_s` is the user's limit; 0 means no limit.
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
"""How long a command always gets after the run's end. After that, it has to keep writing output."""
HUNG = ExitReason(
    site.MISTAKE,
    "the command was stopped: it had gone quiet without exiting, long after the run's end",
)
FROZEN = "the command was stopped: it hadn't answered the run for max_alone_s = {:g}"


def has_waited_too_long(part: Part, poll: Poll) -> bool:
    """Whether the syncer has been silent for longer than the part's `max_alone_s`."""
    return 0 < part.max_alone_s < poll.silent_s


def why_not_start(part: Part, poll: Poll) -> ExitReason | None:
    """The reason not to start the command, if the run is already over or suspended."""
    phase = poll.status.get("phase")
    # With `atoll up --continue`, an ended run may be extended, as long as its syncer answers.
    if phase == ENDED and not (part.continues and poll.answers):
        return ExitReason(0, "the run is over")
    return _exit_for_suspension(poll) if phase == SUSPENDED else None


def _exit_for_suspension(poll: Poll) -> ExitReason:
    """The reason to exit for a site whose run is suspended."""
    problem = problems.SiteSuspended(poll.status["why"])
    why, encoded = explain(problem, UP), problems.encode(problem)
    return ExitReason(site.MISTAKE, why, is_sent_home=True, encoded_problem=encoded)


class Watchdog:
    """Watches one site whose command was started. Call `tick` after each poll of the syncer."""

    def __init__(self, part: Part, now_s: float) -> None:
        self.part = part
        self._last_unended_s = now_s
        """The last tick at which the run hadn't ended."""
        self._last_responsive_s = now_s
        """The last tick at which the command didn't seem frozen."""

    def tick(self, poll: Poll, node: NodeState, now_s: float) -> ExitReason | None:
        """The reason to stop the site now; None if it should keep running."""
        part = self.part
        if not self._seems_frozen(poll, node):
            self._last_responsive_s = now_s
        if 0 < part.max_alone_s < now_s - self._last_responsive_s:
            return ExitReason(site.MISTAKE, FROZEN.format(part.max_alone_s))
        phase = poll.status.get("phase")
        is_loading = node.stage != "running"
        if phase == SUSPENDED and is_loading:
            return _exit_for_suspension(poll)
        if phase == ENDED:
            # After `atoll up --continue`, the site's new config may make the run longer.
            may_extend_run = part.continues and not node.has_stepped
            if is_loading and not may_extend_run:
                return ExitReason(0, "the run has ended before this site could join")
            ended_for_s = max(now_s - self._last_unended_s, poll.silent_s)
            return HUNG if ended_for_s > SAVING_S and not node.is_writing else None
        if has_waited_too_long(part, poll):
            why = f"the syncer hasn't answered for max_alone_s = {part.max_alone_s:g}"
            return ExitReason(site.MISTAKE, f"{why}. If the run isn't over, {UP.repeat}")
        self._last_unended_s = now_s
        return None

    def _seems_frozen(self, poll: Poll, node: NodeState) -> bool:
        """Whether the syncer lists the site as missing, although its process is still in the run.

        That happens if the process never releases the GIL, so that it can't send its reports.
        """
        is_missing = poll.answers and self.part.name in poll.status.get("missing", ())
        return is_missing and node.has_learner
