"""`atoll ls`: list the runs in this folder, and what is still running.

All runs are polled in parallel (`launcher/overview.py`). A run that can't be reached is still
listed, and the reason goes to standard error.
"""

from __future__ import annotations

import sys
from typing import Any

import typer
from rich.table import Table
from rich.text import Text

from atoll.cli import is_users_mistake
from atoll.cli.headline import HEALTH_COLOURS
from atoll.cli.output import AsJson, print_json, table_console
from atoll.launcher.config.lookup import folders_here
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.overview import Overview, overview_of
from atoll.launcher.places import in_parallel


def ls(as_json: AsJson = False) -> None:
    """List the runs in this folder, and what is still running.

    This asks each run's machines. If a machine doesn't answer, the exit code is 1. A run that is
    "off" isn't finished, but has no running processes.
    """
    runs = in_parallel(_overview_or_error, folders_here())
    if as_json:
        print_json({"command": "ls", "runs": [_json_row(run) for run in runs]})
    elif runs:
        table_console().print(_table(runs))
    else:
        print("there are no runs in this folder: `atoll up` starts one")
    for run in runs:
        if run.state == "unknown" and run.status:
            print(f"atoll: {run.name}: {run.status['health']['why']}", file=sys.stderr)
        for place, why in run.unreachable.items():
            print(f"atoll: {run.name}: can't reach {place}: {why}", file=sys.stderr)
    if any(run.unreachable for run in runs):
        raise typer.Exit(1)


def _overview_or_error(folder: RunFolder) -> Overview:
    """The run's overview. An error becomes the state "unknown", so other runs are still listed."""
    try:
        return overview_of(folder)
    except Exception as error:
        if not is_users_mistake(error):
            raise
        return Overview(folder.root.name, folder.root, "unknown", {}, [], {"the run": str(error)})


def _json_row(run: Overview) -> dict[str, Any]:
    return {
        "run": run.name,
        "folder": str(run.folder),
        "state": run.state,
        "progress": run.status.get("health", {}).get("progress"),
        "cost": run.status.get("cost"),
        "running": run.running,
        "unreachable": run.unreachable,
    }


def _table(runs: list[Overview]) -> Table:
    table = Table("run", "state", "progress", "cost", "running", box=None, pad_edge=False)
    for run in map(_json_row, runs):
        progress = "" if run["progress"] is None else f"{run['progress']:.0%}"
        cost = f"{run['cost']:.2f}" if run["cost"] else ""
        running = [*run["running"], *(f"? ({place})" for place in run["unreachable"])]
        state = Text(run["state"], style=HEALTH_COLOURS.get(run["state"], ""))
        table.add_row(run["run"], state, progress, cost, Text(", ".join(running) or "nothing"))
    return table
