"""Waits for the processes that a killed supervisor has left running on this node.

When a supervisor dies, its training command notices, and leaves the run
(`common/protocol/site.py`). That takes a step or more. Until then the command holds the GPUs and
the site's name, so the next supervisor must not start a new command yet.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path

import psutil

PART_HOME = "ATOLL_PART_HOME"
"""The variable that identifies the processes of a part (the syncer or a site), by the part's
folder. All descendants inherit it, even those in sessions of their own.
"""

log = logging.getLogger("atoll.run")


def take_over(home: Path, leave_s: float) -> None:
    """Give the part's earlier processes `leave_s` to exit, and kill the rest.

    Then set `PART_HOME`, so that a later supervisor can find this supervisor's processes.
    """
    folder = str(home.absolute())
    orphans = [
        process
        for process in psutil.process_iter(["environ"], ad_value={})
        if process.info["environ"].get(PART_HOME) == folder
    ]
    if orphans:
        log.info("waiting up to %g s for the command of the last supervisor to exit", leave_s)
    _, still_alive = psutil.wait_procs(orphans, leave_s)
    for process in still_alive:
        with suppress(psutil.Error):
            process.kill()
    os.environ[PART_HOME] = folder
