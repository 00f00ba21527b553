"""What `atoll up` shows of the sites' logs: their last lines, and their crashes."""

from __future__ import annotations

import re

from atoll.launcher.engines.calls import printable
from atoll.launcher.node.supervisor import STARTING_AGAIN

NUM_LINES = 30
"""How much of a failed part's log is shown."""
NUM_LAST_LINES = 8
"""How much of a command's output is shown when it has finished."""
SEARCHED_LINES = 500
"""How much of it is fetched. The command may have printed a lot since its restart."""
TRACEBACK = "Traceback (most recent call last)"
LAUNCHERS_ERRORS = ("ChildFailedError", "CalledProcessError")
"""torchrun and accelerate print a traceback of their own after that of the script."""
CHAINED = "The above exception was the direct cause of the following exception:"
_FATAL_SIGNAL = re.compile(r"SIG(KILL|SEGV|ABRT|BUS|ILL)\b")
"""Not SIGTERM: with that, a launcher stops the processes that are left."""
_OURS = re.compile(r"^atoll: |\batoll [A-Z]+: |\b[A-Z]+[ :]atoll[.: ]| has ended on \S+ with code ")


def terminal_lines(log: str) -> list[str]:
    """The lines as a terminal would have left them, without colours and empty lines."""
    lines = (line.rstrip("\r").rpartition("\r")[2] for line in log.split("\n"))
    plain = (printable(line).rstrip() for line in lines)
    return [line for line in plain if line]


def latest_line(log: str) -> str:
    """What a starting site has printed last. A log goes on after the end of an earlier start."""
    lines = terminal_lines(log)
    return lines[-1] if lines and " has ended on " not in lines[-1] else "starting"


def last_command_lines(log: str) -> str:
    """The last lines that the command has printed since its last start, such as test results."""
    _, is_restarted, last_start = log.rpartition(STARTING_AGAIN)
    if is_restarted:
        log = last_start.partition("\n")[2]
    lines = [line for line in terminal_lines(log) if not _OURS.search(line)]
    return "\n".join(lines[-NUM_LAST_LINES:])


def crash_excerpt(log: str, why: str) -> str:
    """The lines before the command's last end, which the supervisor has logged as `why`."""
    if why and why in log:
        log = log.rpartition(why)[0].rpartition("\n")[0]
    own = _without_launchers_tracebacks(log)
    output = "\n".join(terminal_lines(own)[-NUM_LINES:])
    # A process that is killed prints no traceback. Only its launcher says how it has ended.
    signal = _FATAL_SIGNAL.search(log.removeprefix(own))
    if signal is None or TRACEBACK in output:
        return output
    ending = f"a process of the command was killed by {signal[0]}"
    if signal[0] == "SIGKILL":
        ending += ", perhaps because its machine ran out of memory"
    return f"{output}\n{ending}".lstrip("\n")


def _without_launchers_tracebacks(log: str) -> str:
    before, has_traceback, last = log.rpartition(TRACEBACK)
    while has_traceback and any(name in last for name in LAUNCHERS_ERRORS):
        log = before.rstrip().removesuffix(CHAINED)
        before, has_traceback, last = log.rpartition(TRACEBACK)
    return log
