"""`atoll watch`: show how a run is doing, from any machine that has its invite.

The command polls the status of the run's syncer (its coordinator) until the run is *at rest*,
that is, ended or suspended. It changes nothing. An *invite* is the file with the syncer's address
and a credential. If the syncer doesn't answer, the command says why, and keeps polling.
"""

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
from atoll.cli.launched_run import updated_run_path
from atoll.cli.output import (
    AcceptsHostKeys,
    OpensDashboard,
    RunStore,
    SitePlaces,
    WatchedRun,
    print_json,
)
from atoll.cli.quantities import short_duration
from atoll.cli.summary import is_silence_explained, json_summary
from atoll.common.observe.account import account_in
from atoll.common.observe.dashboard import standalone_html
from atoll.common.observe.status import Status, is_at_rest, worded_for
from atoll.common.watcher import Poll, Watcher, dashboard_address, history_of
from atoll.core.explain import Audience
from atoll.core.settings import SettingsError
from atoll.launcher.config.lookup import watcher_at
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.overview import monitoring

SITE_COLOURS = {"live": "green", "busy": "cyan", "away": "yellow"}
SHORTEST_INTERVAL_S = 0.1
FILE_COLUMNS = 200
"""The width of the output of `--once` when it goes to a file or a pipe."""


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
        Path | None,
        typer.Option(metavar="FILE", help="Save the dashboard as one HTML file, and exit."),
    ] = None,
    sites: SitePlaces = None,
    at: RunStore = "",
    accepts_host_keys: AcceptsHostKeys = False,
) -> None:
    """Show how a run is doing, and what to do if something is wrong.

    This is read-only. It exits when the run ends, or on Ctrl-C.
    """
    run = updated_run_path(run, sites, at, accepts_host_keys)
    with ExitStack() as stack:
        if RunFolder(run).is_launched:
            # A monitor also asks the run's machines, so its polls can say why a syncer is silent.
            monitor = stack.enter_context(monitoring(RunFolder(run)))
            poll_again = monitor.poll
            first_poll = poll_again()
            watcher = monitor.watcher  # only now: the first poll finds out how to reach the syncer
        else:
            watcher = watcher_at(run)
            poll_again = watcher.poll
            first_poll = poll_again()
        if save is not None:
            save_dashboard(watcher, save)
            return
        if opens:
            open_dashboard(watcher, run)
        polls = _polls(first_poll, poll_again, max(SHORTEST_INTERVAL_S, every_s))
        if once:
            polls = islice(polls, 1)
        last_poll = _print_polls(polls, watcher.invite.run, run, once, as_json)
        if is_at_rest(last_poll.status):
            if not as_json:
                print(*summary_lines(last_poll.status), next_step(run), sep="\n")
        elif not last_poll.answers:  # only with --once: otherwise the polling would go on
            raise typer.Exit(1)


def _print_polls(
    polls: Iterator[Poll], run_name: str, run: Path, once: bool, as_json: bool
) -> Poll:
    """Print the polls in the form that suits the output, and return the last poll.

    `run_name` is the run's name, and `run` is the path that the user passed.
    """
    if as_json:
        for poll in polls:
            print_json(json_summary(poll, run_name))
    elif once:
        poll = next(polls)
        console = Console(width=None if sys.stdout.isatty() else FILE_COLUMNS)
        console.print(view(poll, run_name, run))
    elif Console().is_terminal:
        with Live(auto_refresh=False) as live:
            for poll in polls:
                live.update(view(poll, run_name, run), refresh=True)
    else:  # a file or a pipe gets a line whenever the state changes
        printed_state = None
        for poll in polls:
            state = (poll.answers, poll.status.get("health", {}).get("state"))
            if state != printed_state:
                print(status_line(poll, run_name, run), flush=True)
                printed_state = state
    return poll


def _polls(poll: Poll, poll_again: Callable[[], Poll], every_s: float) -> Iterator[Poll]:
    """Yield `poll`, and then a new poll every `every_s` seconds until the run is at rest."""
    yield poll
    while not is_at_rest(poll.status):
        time.sleep(every_s)
        poll = poll_again()
        yield poll


def save_dashboard(watcher: Watcher, file: Path) -> None:
    """Save the run's dashboard as one HTML file, with the current data in it."""
    html = standalone_html(history_of(watcher))
    try:
        file.write_text(html, encoding="utf-8")
    except OSError as error:
        raise SettingsError(f"can't write the dashboard: {error}; use another --save") from error


def open_dashboard(watcher: Watcher, run: Path) -> None:
    """Open the run's dashboard in a browser: live if possible, otherwise as a saved copy."""
    address = dashboard_address(watcher.invite)
    if not (address and watcher.poll().answers):
        # `run` may also be an invite or a bucket.
        file = (run if run.is_dir() else Path(mkdtemp(prefix="atoll-"))) / "page.html"
        save_dashboard(watcher, file)
        address = file.resolve().as_uri()
    if not webbrowser.open(address):
        print(f"can't open a browser here; the dashboard is at {address}", file=sys.stderr)


def status_line(poll: Poll, run_name: str, run: Path) -> str:
    """The headline, or why the syncer doesn't answer. `run` is the path that the user passed."""
    return ": ".join(filter(None, _state_and_why(poll, run_name, run)))


def _state_and_why(poll: Poll, run_name: str, run: Path) -> tuple[str, str]:
    """The two parts of `status_line`: the run's state, and the reason, which may be empty.

    After a failed poll, `poll.status` is the last known status. It is still used if it is final,
    or if the monitor has added why the syncer is silent. Otherwise the state is "unknown", and the
    reason comes from the failed poll.
    """
    unknown = f"run '{run_name}' unknown"
    is_explained = is_silence_explained(poll) and not poll.is_store_at_fault
    if poll.answers or is_at_rest(poll.status) or is_explained:
        # Word the status's advice with commands that name this run.
        status = worded_for(poll.status, Audience("run", run=as_argument(run)))
        state, why = headline_parts(status)
        return f"run '{run_name}' {state}", why
    if poll.is_store_at_fault:  # the run's bucket or folder is failing, so the syncer may be fine
        return unknown, poll.why
    if not poll.silent_s:  # the first unanswered poll
        return unknown, f"no syncer is responding ({poll.why}); start one if none is running"
    fix = "the run may be over. If not, its sites are still training: restart the syncer"
    since = f"its syncer hasn't answered for {short_duration(poll.silent_s)}"
    return unknown, f"{since} ({poll.why}); {fix}"


def view(poll: Poll, run_name: str, run: Path) -> Group:
    """What the terminal shows: the status line and, while the run is active, metrics and sites."""
    style = HEALTH_COLOURS.get(poll.status["health"]["state"], "bold") if poll.answers else "bold"
    state, why = _state_and_why(poll, run_name, run)
    parts: list[Text | Table] = [Text(state, style=style)]
    if why:
        parts.append(Text(why))  # wrapped, not truncated: the advice is at the end
    has_metrics = "tally" in poll.status  # the run's counters, missing until a learner has joined
    if has_metrics and not (is_at_rest(poll.status) or is_silence_explained(poll)):
        parts += [truncated(line) for line in metric_lines(poll.status)]
        parts.append(_site_table(poll.status))
    return Group(*parts)


def _site_table(status: Status) -> Table:
    """One row for each site, with its progress and its share of the merged work."""
    account = account_in(status)  # how much work each site has contributed
    table = Table(box=None, pad_edge=False)
    # In a run that is counted in steps, the "tokens" may be images or other samples.
    unit = "inputs" if status.get("budget_steps") else "tokens"
    for heading in ("site", "state", "step", unit, "s/step", "loss", "share"):
        table.add_column(heading, justify="left" if heading in ("site", "state") else "right")
    for name, learner in status["learners"].items():
        state = Text(learner["state"], style=SITE_COLOURS.get(learner["state"], "red"))
        tokens, step_time = f"{learner['tokens']:,}", f"{learner['step_s']:.2f}"
        share = f"{account.share_of(name):.0%}" if name in account.sites else ""
        loss = f"{learner['figures']['loss']:.3f}" if "loss" in learner["figures"] else ""
        table.add_row(Text(name), state, str(learner["step"]), tokens, step_time, loss, share)
    return table
