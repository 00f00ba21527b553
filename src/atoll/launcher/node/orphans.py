"""What a supervisor that was killed has left running on this node.

Its command notices, and leaves the run (`common/protocol/site.py`). That takes a step or more.
Until then it holds the GPUs and the site's name, so the next supervisor must not start its own
command yet.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path

import psutil

PART_HOME = "ATOLL_PART_HOME"
"""Marks the processes of a part. They inherit it, even in sessions of their own."""

log = logging.getLogger("atoll.run")


def take_over(home: Path, leave_s: float) -> None:
    """Give the part's earlier processes `leave_s` to exit, and kill the rest. Mark ours instead."""
    mark = str(home.absolute())
    orphans = [
        process
        for process in psutil.process_iter(["environ"], ad_value={})
        if process.info["environ"].get(PART_HOME) == mark
    ]
    if orphans:
        log.info("waiting up to %g s for the command of the last supervisor to exit", leave_s)
    for process in psutil.wait_procs(orphans, leave_s)[1]:
        with suppress(psutil.Error):
            process.kill()
    os.environ[PART_HOME] = mark
