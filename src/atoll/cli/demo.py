"""`atoll demo`: train at three sites, kill one halfway, and show how the run recovers.

The demo uses the same launcher as `atoll up`, with all sites on this machine. Its default settings
are in `demo/demo.toml`.
"""

from __future__ import annotations

import time
from dataclasses import asdict
from importlib import resources
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.demo_report import show_report
from atoll.cli.display import show_run
from atoll.cli.output import JsonLines, OpensDashboard, print_json, table_console
from atoll.demo.file import read_demo_file
from atoll.demo.report import Report
from atoll.demo.session import Session
from atoll.launcher.config.run_folder import RUNS, RunFolder
from atoll.launcher.request import LaunchRequest
from atoll.launcher.up import Launch


def demo(
    file: Annotated[
        Path | None, typer.Argument(help="Your own settings: see docs/contributing/demo.md.")
    ] = None,
    directory: Annotated[
        Path | None, typer.Option("--dir", help="Run folder. Default: new, in .atoll/runs.")
    ] = None,
    as_json: JsonLines = False,
    opens: OpensDashboard = False,
) -> None:
    """Train at three sites, kill one, and watch the run recover.

    Everything runs on this machine, in real processes. The final report shows the loss, how much of
    the training was merged, and the traffic.
    """
    settings = read_demo_file(file or Path(str(resources.files("atoll.demo") / "demo.toml")))
    name = f"{settings.syncer.name}-{time.strftime('%Y%m%d-%H%M%S')}"
    folder = RunFolder(directory or RUNS / name)
    session = Session(settings, Launch(LaunchRequest(settings.sites(folder), folder)), _kill_one)
    show_run(session.run(), as_json, session.launch if opens else None)
    finish(session.report(), as_json)


def _kill_one(session: Session) -> None:
    """Called on every update. Kills one site, once, when the run's progress reaches `kill_at`."""
    progress, file = session.launch.progress, session.file
    if not session.faults and 0 < file.local.kill_at <= progress.share < 1:
        joined = [name for name in file.names if name in progress.status["learners"]]
        if joined:
            session.kill(joined[len(joined) // 2])


def finish(report: Report, as_json: bool) -> None:
    """Print the report. Exit with code 1 unless `Report.is_good`."""
    if as_json:
        print_json(asdict(report))
    else:
        show_report(table_console(), report)
    if not report.is_good:
        raise typer.Exit(1)
