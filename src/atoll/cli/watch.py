"""`atoll watch`: show how a run is doing, from any machine that has its invite."""

from __future__ import annotations

import sys
import time
import webbrowser
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from tempfile import mkdtemp
from typing import Annotated

import typer
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from atoll.cli.headline import (
    HEALTH_COLOURS,
    as_argument,
    headline_parts,
    metric_lines,
    next_step,
    summary_lines,
    truncated,
)
from atoll.cli.output import OpensDashboard, WatchedRun, print_json
from atoll.cli.quantities import short_duration
from atoll.cli.summary import is_over, is_silence_explained, json_summary
from atoll.common.observe.account import account_in
from atoll.common.observe.dashboard import saved
from atoll.common.observe.status import Status, worded_for
from atoll.common.watcher import Poll, Watcher, dashboard_address, history_of
from atoll.core.explain import Audience
from atoll.core.settings import SettingsError
from atoll.launcher.config.run_folder import RunFolder, watcher_at
from atoll.launcher.overview import monitoring

STATE_COLOURS = {"live": "green", "busy": "cyan", "away": "yellow"}
FILE_COLUMNS = 200


def watch(
    run: WatchedRun,
    once: Annotated[
        bool,
        typer.Option("--once", help="Check once. Exit code 1: no syncer, but the run isn't over."),
    ] = False,
    every_s: Annotated[float, typer.Option("--every", help="Seconds between updates.")] = 1.0,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print a line of JSON per update.")
    ] = False,
    opens: OpensDashboard = False,
    save: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Save the page as one HTML file, and exit.")
    ] = None,
) -> None:
    """Show how a run is doing, and what to do if something is wrong.

    This is read-only. It exits when the run ends, or on Ctrl-C.
    """
    with ExitStack() as stack:
        if RunFolder(run).places.exists():
            monitor = stack.enter_context(monitoring(RunFolder(run)))
            ask, first, watcher = monitor.poll, monitor.poll(), monitor.watcher
        else:
            watcher = watcher_at(run)
            ask, first = watcher.poll, watcher.poll()
        if save is not None:
            save_dashboard(watcher, save)
            return
        if opens:
            open_dashboard(watcher, run)
        polls = islice(_polls(first, ask, max(0.1, every_s)), 1 if once else None)
        _show(polls, watcher.invite.run, run, once, as_json)


def _show(polls: Iterator[Poll], name: str, run: Path, once: bool, as_json: bool) -> None:
    if as_json:
        for poll in polls:
            print_json(json_summary(poll, name))
    elif once:
        poll = next(polls)
        Console(width=None if sys.stdout.isatty() else FILE_COLUMNS).print(view(poll, name, run))
    elif Console().is_terminal:
        with Live(auto_refresh=False) as live:
            for poll in polls:
                live.update(view(poll, name, run), refresh=True)
    else:  # a file or a pipe gets a line whenever the state changes
        before = None
        for poll in polls:
            state = (poll.answers, poll.status.get("health", {}).get("state"))
            if state != before:
                print(status_line(poll, name, run), flush=True)
                before = state
    if not (poll.answers or is_over(poll)):  # only with --once
        raise typer.Exit(1)
    if is_over(poll) and not as_json:
        print(*summary_lines(poll.status), next_step(run), sep="\n")


def _polls(poll: Poll, ask: Callable[[], Poll], every_s: float) -> Iterator[Poll]:
    """This poll, and further ones until the run has ended."""
    yield poll
    while not is_over(poll):
        time.sleep(every_s)
        poll = ask()
        yield poll


def save_dashboard(watcher: Watcher, file: Path) -> None:
    """Save the run's page as one HTML file, with the current data in it."""
    html = saved(history_of(watcher))
    try:
        file.write_text(html, encoding="utf-8")
    except OSError as error:
        raise SettingsError(f"can't write the page: {error}; use another --save") from error


def open_dashboard(watcher: Watcher, run: Path) -> None:
    """Open the run's page in a browser: the live one if possible, otherwise a saved copy."""
    address = dashboard_address(watcher.invite)
    if not (address and watcher.poll().answers):
        # `run` may also be an invite or a bucket.
        file = (run if run.is_dir() else Path(mkdtemp(prefix="atoll-"))) / "page.html"
        save_dashboard(watcher, file)
        address = file.resolve().as_uri()
    if not webbrowser.open(address):
        print(f"can't open a browser here; the page is at {address}", file=sys.stderr)


def status_line(poll: Poll, name: str, run: Path) -> str:
    """The headline, or why the syncer doesn't answer. `run` is the path that the user passed."""
    return ": ".join(filter(None, _state_and_why(poll, name, run)))


def _state_and_why(poll: Poll, name: str, run: Path) -> tuple[str, str]:
    """The two parts of `status_line`. The second may be empty."""
    unknown = f"run '{name}' unknown"
    if poll.answers or is_over(poll) or (is_silence_explained(poll) and not poll.is_store_at_fault):
        status = worded_for(poll.status, Audience("run", run=as_argument(run)))
        state, why = headline_parts(status)
        return f"run '{name}' {state}", why
    if poll.is_store_at_fault:
        return unknown, poll.why
    if not poll.silent_s:  # the first unanswered poll
        return unknown, f"no syncer is responding ({poll.why}); start one if none is running"
    fix = "the run may be over. If not, its sites are still training: restart the syncer"
    since = f"its syncer hasn't answered for {short_duration(poll.silent_s)}"
    return unknown, f"{since} ({poll.why}); {fix}"


def view(poll: Poll, name: str, run: Path) -> Group:
    """What the terminal shows."""
    style = HEALTH_COLOURS.get(poll.status["health"]["state"], "bold") if poll.answers else "bold"
    first, why = _state_and_why(poll, name, run)
    parts: list[Text | Table] = [Text(first, style=style)]
    if why:
        parts.append(Text(why))  # wrapped, not truncated: the advice is at the end
    if "tally" in poll.status and not (is_over(poll) or is_silence_explained(poll)):
        parts += [truncated(line) for line in metric_lines(poll.status)]
        parts.append(_learners(poll.status))
    return Group(*parts)


def _learners(status: Status) -> Table:
    account, table = account_in(status), Table(box=None, pad_edge=False)
    unit = "inputs" if status.get("budget_steps") else "tokens"  # they may be images, or rows
    for heading in ("site", "state", "step", unit, "s/step", "loss", "share"):
        table.add_column(heading, justify="left" if heading in ("site", "state") else "right")
    for name, learner in status["learners"].items():
        state = Text(learner["state"], style=STATE_COLOURS.get(learner["state"], "red"))
        tokens, step_time = f"{learner['tokens']:,}", f"{learner['step_s']:.2f}"
        share = f"{account.share_of(name):.0%}" if name in account.sites else ""
        loss = f"{learner['figures']['loss']:.3f}" if "loss" in learner["figures"] else ""
        table.add_row(name, state, str(learner["step"]), tokens, step_time, loss, share)
    return table
