"""Polls the syncer for the run's status while a site's command runs, in a thread of `keeper.py`.

Each poll has two uses. The `Watchdog` decides from it whether the site only wastes machine time.
And a summary of the status is saved (`LastHeard`), which is all that `atoll up` knows about the run
if the syncer's machine is lost.

`part` describes the site. `state_file` is the node's `state.json`, which `atoll up` reads, and
`checkpoint` is the folder with the site's copy of the model.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

import msgspec

from atoll.common.observe.account import account_in
from atoll.common.observe.status import Status
from atoll.common.protocol import site
from atoll.common.store.disk import write_whole
from atoll.common.store.log import OtherRun
from atoll.common.syncer_client import RefusedHereError
from atoll.common.watcher import Watcher
from atoll.launcher.node.endings import ExitReason
from atoll.launcher.node.part import Part
from atoll.launcher.node.state import LastHeard, StateFile
from atoll.launcher.node.watchdog import Watchdog

POLL_S = 10.0
"""The pause between the watchdog's polls of the syncer."""
LOADING_POLL_S = 2.0
"""The pause while the site is still loading, or merging hasn't begun. It is shorter, because the
syncer exits soon after the run's end.
"""
HEARD_FILE = "heard.json"
"""Keeps a summary of the run's last status (`LastHeard`) across restarts, in the site's checkpoint
folder.
"""


def await_reason_to_stop(
    part: Part, watcher: Watcher, state_file: StateFile, checkpoint: Path
) -> ExitReason:
    """Poll the syncer until there is a reason to stop the site, and return that reason."""
    # `max_alone_s` is how long the site may go without the syncer; 0 means no limit.
    usual_pause_s = min(POLL_S, part.max_alone_s / 4) if part.max_alone_s else POLL_S
    watchdog = Watchdog(part, time.monotonic())
    while True:
        try:
            poll = watcher.poll()
        except (RefusedHereError, OtherRun) as error:
            return ExitReason(site.MISTAKE, str(error))
        _save_last_heard(poll.status, state_file, checkpoint)
        if reason := watchdog.tick(poll, state_file.state, time.monotonic()):
            return reason
        is_early = state_file.state.stage != "running" or not poll.status.get("merging")
        time.sleep(min(LOADING_POLL_S, usual_pause_s) if is_early else usual_pause_s)


def _save_last_heard(status: Status, state_file: StateFile, checkpoint: Path) -> None:
    """Save a summary of the run's status in the node's state, and in `HEARD_FILE`."""
    # "merging" is empty until the run knows what kind of model it has, and so how to merge.
    if status.get("merging"):
        heard = LastHeard(
            progress=status["health"]["progress"],
            merges_as_new=status["merges_as_new"],
            training=status["training"],
            has_whole_loops=status["has_whole_loops"],
            account=account_in(status),
        )
        state_file.update(heard=heard)
        with suppress(OSError):
            write_whole(checkpoint / HEARD_FILE, msgspec.json.encode(heard).decode())


def load_last_heard(state_file: StateFile, checkpoint: Path) -> None:
    """Copy the summary in `HEARD_FILE`, if there is one, into the node's state."""
    with suppress(OSError, msgspec.DecodeError):
        saved = (checkpoint / HEARD_FILE).read_bytes()
        state_file.update(heard=msgspec.json.decode(saved, type=LastHeard))
