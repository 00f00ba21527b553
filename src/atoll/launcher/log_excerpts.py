"""Picks the lines of a site's log that `atoll up` and `atoll down` show to the user.

A site's log mixes the output of the user's training command with that of Atoll and of a process
launcher such as torchrun, over all restarts. These functions extract the interesting part: the
latest line, the final results, or the traceback of a crash. The excerpts are only displayed; the
launcher decides nothing by them.
"""

from __future__ import annotations

import re

from atoll.core.wording import printable
from atoll.launcher.node.supervisor import STARTING_AGAIN

NUM_CRASH_LINES = 30
"""How many lines before a crash are shown."""
NUM_LAST_LINES = 8
"""How many lines of a command's output are shown when it has finished."""
NUM_SEARCHED_LINES = 500
"""How many lines of a log are fetched. A command may have printed a lot since its crash."""
TRACEBACK = "Traceback (most recent call last)"
LAUNCHER_ERRORS = ("ChildFailedError", "CalledProcessError")
"""torchrun and accelerate print a traceback of their own after that of the script."""
CHAINED = "The above exception was the direct cause of the following exception:"
"""What Python prints between two chained tracebacks."""
_FATAL_SIGNAL = re.compile(r"SIG(KILL|SEGV|ABRT|BUS|ILL)\b")
"""Signals that mean a crash. Not SIGTERM: torchrun sends that to the surviving processes."""
_ATOLL_LINE = re.compile(
    r"^atoll: |\batoll [A-Z]+: |\b[A-Z]+[ :]atoll[.: ]| has ended on \S+ with code "
)
"""Matches the lines that Atoll has printed, as opposed to the user's command."""


def terminal_lines(log: str) -> list[str]:
    """Split a log into lines as a terminal would show them, without colours and empty lines.

    Of a progress bar that redraws itself with carriage returns, only the last state is kept.
    """
    lines = (line.rstrip("\r").rpartition("\r")[2] for line in log.split("\n"))
    plain = (printable(line).rstrip() for line in lines)
    return [line for line in plain if line]


def latest_line(log: str) -> str:
    """The last line that a starting site has printed, or "starting" if there is none yet.

    The log is kept across starts, so a line that reports the end of an earlier start is ignored.
    """
    lines = terminal_lines(log)
    return lines[-1] if lines and " has ended on " not in lines[-1] else "starting"


def last_command_lines(log: str) -> str:
    """The last lines that the command has printed since its last start, such as test results."""
    _, is_restarted, last_start = log.rpartition(STARTING_AGAIN)
    if is_restarted:
        log = last_start.partition("\n")[2]
    lines = [line for line in terminal_lines(log) if not _ATOLL_LINE.search(line)]
    return "\n".join(lines[-NUM_LAST_LINES:])


def crash_excerpt(log: str, why: str) -> str:
    """The lines that the command printed just before it last crashed, usually a traceback.

    `why` is the sentence with which the site's supervisor logged the crash. Everything from that
    line on is dropped. If `why` is empty or not in the log, the log's end is used.
    """
    if why and why in log:
        log = log.rpartition(why)[0].rpartition("\n")[0]
    script_log = _without_launcher_tracebacks(log)
    output = "\n".join(terminal_lines(script_log)[-NUM_CRASH_LINES:])
    # A process that is killed prints no traceback. Only torchrun's report names the signal.
    signal = _FATAL_SIGNAL.search(log.removeprefix(script_log))
    if signal is None or TRACEBACK in output:
        return output
    ending = f"a process of the command was killed by {signal[0]}"
    if signal[0] == "SIGKILL":
        ending += ", perhaps because its machine ran out of memory"
    return f"{output}\n{ending}".lstrip("\n")


def _without_launcher_tracebacks(log: str) -> str:
    """Cut the tracebacks of torchrun and accelerate off the end of a log."""
    before, has_traceback, last = log.rpartition(TRACEBACK)
    while has_traceback and any(name in last for name in LAUNCHER_ERRORS):
        log = before.rstrip().removesuffix(CHAINED)
        before, has_traceback, last = log.rpartition(TRACEBACK)
    return log
