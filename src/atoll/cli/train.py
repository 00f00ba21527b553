"""`atoll train`: a whole run on this machine, with a syncer, learners and a report at the end."""

from __future__ import annotations

import signal
import sys
import webbrowser
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict
from pathlib import Path
from types import FrameType
from typing import Annotated, NoReturn

import typer

from atoll.cli.display import RunDisplay, show_report
from atoll.cli.output import JsonLines, Opens, page, print_json
from atoll.run.processes import Progress, Session
from atoll.run.report import Report
from atoll.run.run_file import RunFile, ignored_changes, read_run_file, with_leases
from atoll.run.run_folder import RunFolder, invite_at
from atoll.run.starter import preload
from atoll.run.watcher import page_address


def train(
    run_file: Annotated[Path, typer.Argument(help="The run file. `configs/` has examples.")],
    directory: Annotated[
        Path | None, typer.Option("--dir", help="Run folder. Default: runs/NAME.")
    ] = None,
    as_json: JsonLines = False,
    opens: Opens = False,
) -> None:
    """Run a syncer and learners on this machine, and restart any that die.

    Stop the run with Ctrl-C. Use the same command to resume it.
    """
    run = read_run_file(run_file)
    finish(run_here(run, directory or Path("runs") / run.name, as_json, opens), as_json)


def run_here(
    run: RunFile,
    directory: Path,
    as_json: bool,
    opens: bool,
    disturb: Callable[[Session], None] = lambda _: None,
) -> Report:
    """Execute a run and show its progress. Each poll calls `disturb`, which may kill processes."""
    folder, requested = RunFolder(directory), run
    if folder.report.exists():
        run = folder.prepare(run)
        _print_lines(ignored_changes(run, requested))
        _print_lines(["this run is over; here is its report. For a new run, use another --dir"])
        return Report.read(folder.report)
    with RunDisplay() as display:
        display.show_stage("reading the training data")
        preload()
        run = folder.prepare(run if folder.run_file.exists() else with_leases(run))
    _print_lines(ignored_changes(run, requested))
    session = Session(folder, run, disturb)
    show_run(session.run(), as_json, page_address(invite_at(directory)) if opens else "")
    return session.report()


def show_run(looks: Generator[Progress, None, None], as_json: bool, page: str = "") -> None:
    """Show a run until it ends. If `page` is set, open that URL in a browser."""
    with _stopped_by_sigterm(), closing(looks), RunDisplay() as display:
        for progress in looks:
            if page and progress.status:
                webbrowser.open(page)
                page = ""
            display.show(progress)
            if as_json:
                state = {"event": "progress", "phase": progress.phase, "share": progress.share}
                print_json({**state, "trained": progress.trained, "running": progress.running})
        display.show(progress)


def _print_lines(lines: Iterable[str]) -> None:
    for line in lines:
        print(line, file=sys.stderr)


@contextmanager
def _stopped_by_sigterm() -> Iterator[None]:
    """Make SIGTERM shut the run down cleanly, as Ctrl-C does. A second SIGTERM is ignored."""

    def stop(number: int, _: FrameType | None) -> NoReturn:
        signal.signal(number, signal.SIG_IGN)
        raise SystemExit(128 + number)

    before = signal.signal(signal.SIGTERM, stop)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def finish(report: Report, as_json: bool) -> None:
    """Print the report. Exit with code 1 unless `Report.is_good`."""
    if as_json:
        print_json(asdict(report))
    else:
        show_report(page(), report)
    if not report.is_good:
        raise typer.Exit(1)
