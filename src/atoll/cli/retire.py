"""`atoll retire`: tell a run that a site won't come back."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from atoll.cli.output import AsJson, Operated, print_json
from atoll.cli.watch import first_line, summary
from atoll.runs.watcher import ask_to_retire, watcher_at

POLL_S = 0.5


def retire(
    run: Operated,
    sites: Annotated[
        list[str],
        typer.Argument(metavar="SITE...", help="The site's name, as shown by `atoll watch`."),
    ],
    as_json: AsJson = False,
) -> None:
    """Tell a run that a site won't come back.

    The run then no longer reports the site as missing. The site can still rejoin later.
    """
    watcher = watcher_at(run)
    for site in sites:
        ask_to_retire(watcher.invite, site)
    while {*sites} & {*(look := watcher.look()).status.get("missing", [])}:
        time.sleep(POLL_S)  # the status only changes once the syncer has saved the change
    if as_json:
        print_json(summary(look, watcher.invite.run))
    else:
        print(first_line(look, watcher.invite.run))
