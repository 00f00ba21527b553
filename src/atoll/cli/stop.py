"""`atoll stop`: end a run early, from any machine with an operator's invite."""

from __future__ import annotations

import sys
import time

from atoll.cli.headline import next_step
from atoll.cli.output import AsJson, Operated, print_json
from atoll.cli.watch import first_line, is_over, summary
from atoll.run.watcher import ask_to_stop, watcher_at

POLL_S = 0.5


def stop(run: Operated, as_json: AsJson = False) -> None:
    """End a run early.

    The learners' remaining work is merged, then the learners and the syncer exit. This command
    waits until the run has ended. If you interrupt it with Ctrl-C, the run still ends.
    """
    watcher, shown = watcher_at(run), ""
    try:
        while not is_over(look := watcher.look()):
            is_ending = look.status.get("phase") == "finishing"
            if not is_ending:
                ask_to_stop(watcher.invite)
            line = first_line(look, watcher.invite.run)
            news = line if look.answers else "silent"  # report a silent syncer only once
            if is_ending and news != shown:
                print(line, file=sys.stderr)
                shown = news
            time.sleep(POLL_S)
    except KeyboardInterrupt:
        if shown:
            print(
                f"run {watcher.invite.run!r} is still finishing; to follow it: atoll watch {run}",
                file=sys.stderr,
            )
        raise
    if as_json:
        print_json(summary(look, watcher.invite.run))
    else:
        print(f"{first_line(look, watcher.invite.run)}\n{next_step(run)}")
