"""`atoll rollback`: continue a run from an earlier snapshot of its model.

A *snapshot* is a state of the merged model that the syncer (the run's coordinator) has kept. The
rollback is written directly to the run's log, its saved state, so no syncer has to be running.
"""

from __future__ import annotations

from typing import Annotated

import typer

from atoll.cli.output import AsJson, OwnedRun, print_json
from atoll.cli.quantities import short_count
from atoll.launcher.config.run_folder import RunFolder


def rollback(
    run: OwnedRun,
    to: Annotated[
        int, typer.Option(metavar="N", help="Snapshot number, from `atoll export --list`.")
    ],
    as_json: AsJson = False,
) -> None:
    """Return to an earlier snapshot of the model.

    Use this if the model is damaged. The syncer and sites can keep running: they all continue
    from the snapshot. Work merged since then no longer counts towards the run's length.
    """
    from atoll.common.store.log.rollback import roll_back  # deferred: importing torch takes seconds

    folder = RunFolder(run)
    folder.own_secret()  # raises unless this is the run's owner
    tokens = roll_back(folder.blobs(), to)
    if as_json:
        print_json({"snapshot": to, "merged": tokens})
        return
    print(f"the run is back at snapshot {to}, with {short_count(tokens)} tokens merged")
    print("if the syncer is running, it and its sites will continue from there automatically")
