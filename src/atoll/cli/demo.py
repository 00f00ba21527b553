"""`atoll demo`: train with three learners, kill one halfway, and show how the run recovers."""

from __future__ import annotations

import time
from importlib import resources
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.output import JsonLines, Opens
from atoll.cli.up import finish, read_sites, report_of
from atoll.launch.session import Session
from atoll.launch.up import Launch
from atoll.run.run_folder import RunFolder

KILL_AT = 0.45
VICTIM = "island-1"


def demo(
    directory: Annotated[
        Path | None, typer.Option("--dir", help="Run folder. Default: a new one in runs/.")
    ] = None,
    as_json: JsonLines = False,
    opens: Opens = False,
) -> None:
    """Train on three learners, kill one, and watch the run heal.

    Everything runs on this machine, in real processes. The final report shows the loss, how much of
    the training was merged, and the traffic.
    """
    file = read_sites(Path(str(resources.files("atoll.cli") / "demo.toml")))
    folder = directory or Path("runs") / time.strftime("demo-%Y%m%d-%H%M%S")
    session = Session(Launch(file, RunFolder(folder)), _kill_one)
    finish(report_of(session, as_json, opens), as_json)


def _kill_one(session: Session) -> None:
    """Kill one learner, once, when the merged share of the budget reaches `KILL_AT`."""
    if not session.faults and session.launch.progress.share >= KILL_AT:
        session.kill(VICTIM)
