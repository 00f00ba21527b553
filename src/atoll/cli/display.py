"""The terminal display of `atoll up`, `atoll demo` and `atoll chaos`.

`RunDisplay` follows a run on standard error. It prints each *incident* (something that happened to
a process, such as a crash) once, and keeps a live view of the run's state below the incidents. If
standard error is redirected, it prints a line for every 10% of progress instead of the live view.

Commands call `show_run`, which feeds a run's updates to such a display.

The state "unknown" means that the syncer (the run's coordinator) doesn't answer. Its last status is
then out of date, so the numbers in it are mostly left out.
"""

from __future__ import annotations

import math
import signal
import time
import webbrowser
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from types import FrameType
from typing import NoReturn, Self

from rich.console import Console, Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from atoll.cli.headline import HEALTH_COLOURS, MAX_SITES, metric_lines, truncated
from atoll.cli.output import print_json
from atoll.cli.quantities import short_duration
from atoll.common.observe.account import account_in
from atoll.common.observe.held_out import HELD_OUT
from atoll.common.observe.status import is_at_rest
from atoll.core.states import AWAY, BUSY, LIVE
from atoll.launcher.progress import Progress
from atoll.launcher.up import Launch

BAR_COLUMNS = 30
SITE_STATE_LABELS = {LIVE: "training", BUSY: "pausing", AWAY: "away"}
"""What to show for each state that the syncer reports for a site."""
OUTPUT_LINE_INTERVAL_S = 10.0
"""With redirected output, a starting site's latest output line is printed at most this often."""


class RunDisplay:
    """A live display, as a context manager. Call `show` whenever there is new progress."""

    def __init__(self) -> None:
        self.console = Console(stderr=True)
        self._live = Live(console=self.console, refresh_per_second=2)
        self._stage = StartupStage("")
        """The startup stage that was shown last."""
        self._num_incidents_shown = 0
        """How many of `Progress.incidents` were printed. That list only grows."""
        # The remaining fields keep redirected output from repeating itself.
        self._printed_tenths: int | None = None
        """The progress in the last progress line, in tenths of the run."""
        self._printed_why_unknown = ""
        """The last printed reason why the run's state is unknown."""
        self._printed_lines: dict[str, tuple[str, float]] = {}
        """By site: the last output line that was printed, and when."""

    def show(self, progress: Progress) -> None:
        """Print new incidents, and update the state below them."""
        for incident in progress.incidents[self._num_incidents_shown :]:
            line = Table.grid(padding=(0, 2))
            at = Text(f"{short_duration(incident.at_s):>6}", style="yellow")
            line.add_row(at, Text(f"{incident.name} {incident.what}".lstrip()))
            self.console.print(line)
            for printed in incident.output.splitlines():
                self.console.print(Text(f"  | {printed}"), soft_wrap=True)
            self._num_incidents_shown += 1
        if not progress.status:  # the syncer hasn't answered yet
            self.show_stage(progress.doing)
            return
        self._live.update(view(progress), refresh=True)
        if not self.console.is_terminal:
            self._print_last_lines(progress)
            self._print_progress_line(progress)

    def _print_last_lines(self, progress: Progress) -> None:
        """Print the latest output line of each site that is still starting, if it has changed."""
        for name, line in progress.last_lines.items():
            before, printed_s = self._printed_lines.get(name, ("", -math.inf))
            if line != before and time.monotonic() > printed_s + OUTPUT_LINE_INTERVAL_S:
                self._printed_lines[name] = (line, time.monotonic())
                self.console.print(Text(f"{name} | {line}"), soft_wrap=True)

    def _print_progress_line(self, progress: Progress) -> None:
        """Print a line for each tenth of the run. The line for 0% waits for a time estimate."""
        tenths = int(10 * progress.share)  # `share` is the fraction of the run that is done
        left_s = progress.health.get("left_s")
        if self._printed_tenths is None and tenths == 10:
            return  # the run had already ended: the command will extend it, or print its summary
        if _is_syncer_silent(progress):  # say why, once
            if progress.health["why"] != self._printed_why_unknown:
                self._printed_why_unknown = progress.health["why"]
                self.console.print(Text(f"unknown: {self._printed_why_unknown}"), soft_wrap=True)
            return
        if _is_length_unknown(progress):
            return  # without a length, a percentage would mean nothing
        if tenths == self._printed_tenths or (tenths == 0 and left_s is None):
            return
        self._printed_tenths = tenths
        line = f"{int(100 * progress.share)}% of the run is done"
        line = ", ".join([line, *_time_and_loss(progress)])
        if why := _current_reason(progress):
            line += f": {why}"
        self.console.print(Text(line), soft_wrap=True)

    def show_stage(self, what: str) -> None:
        """Show the current startup stage, which may take a while on a slow machine."""
        if what == self._stage.what:
            return
        self._stage = StartupStage(what)
        if self.console.is_terminal:
            self._live.update(self._stage, refresh=True)
        else:
            self.console.print(f"starting: {what}")

    def __enter__(self) -> Self:
        self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()
        if not self.console.is_terminal and self._live.renderable:
            self.console.line()  # rich only ends the last line in a terminal


class StartupStage:
    """A line that names a slow startup stage, with the elapsed time."""

    def __init__(self, what: str) -> None:
        self.what = what
        self._since_s = time.monotonic()

    def __rich__(self) -> Text:
        seconds = time.monotonic() - self._since_s
        return Text.assemble(("starting", "bold"), f"  {self.what}  {seconds:.0f} s")


def view(progress: Progress) -> Group:
    """The live view: the state with a progress bar, the reason, the sites, and the metrics."""
    health = progress.health
    state = str(health.get("state", "starting"))
    top_row = Table.grid(padding=(0, 2))
    for is_bar in (False, True, False, False):
        top_row.add_column(no_wrap=not is_bar)  # in a narrow terminal only the bar shrinks
    top_row.add_row(
        Text(state, style=HEALTH_COLOURS.get(state, "bold")),
        ProgressBar(total=1.0, completed=progress.share, width=BAR_COLUMNS),
        "" if _is_length_unknown(progress) else f"{progress.share:4.0%}",
        "  ".join(_time_and_loss(progress)),
    )
    why = _current_reason(progress)  # wrapped, not truncated: the advice is at the end
    last_lines = [f"{name} | {line}" for name, line in progress.last_lines.items()]
    metrics = [] if _is_syncer_silent(progress) else metric_lines(progress.status)
    lines = map(truncated, [*_site_lines(progress), *metrics, *last_lines])
    return Group(top_row, *([Text(why)] if why else []), *lines)


def _is_syncer_silent(progress: Progress) -> bool:
    return progress.health.get("state") == "unknown"


def _is_length_unknown(progress: Progress) -> bool:
    return progress.status.get("length") == "unknown"


def _current_reason(progress: Progress) -> str:
    """Why the run is in its present state. Empty once it has ended, is suspended or was stopped,
    because the command's last message says that, and each problem is printed only once.
    """
    is_told_later = is_at_rest(progress.status) or progress.status.get("stopped_why")
    return "" if is_told_later else str(progress.health.get("why", ""))


def _site_lines(progress: Progress) -> list[str]:
    """A line for each site: what it is doing, its share of the training, its speed and loss."""
    if is_at_rest(progress.status):
        return []
    learners = {} if _is_syncer_silent(progress) else progress.status.get("learners", {})
    account = account_in(progress.status)  # how much each site has contributed
    lines = []
    names = sorted({*progress.parts, *learners})[:MAX_SITES]
    name_width = max(map(len, names), default=0)
    for name in names:
        learner = learners.get(name, {})
        # Until a site has joined, only its machine knows what it is doing, such as "queued".
        from_machine = progress.parts.get(name)
        from_syncer = SITE_STATE_LABELS.get(learner.get("state", ""), "running")
        doing = from_machine or from_syncer
        words = [f"  {name:<{name_width}}", f"{doing:<10}"]
        if account.share_of(name):
            words.append(f"{account.share_of(name):4.0%} of the training")
        if learner.get("step_s") and learner["state"] != AWAY:
            words.append(f"{learner['step_s']:.2f} s per step")
            if "loss" in learner["figures"]:  # the metrics that its trainer reports
                words.append(f"loss {learner['figures']['loss']:.4g}")
        lines.append("  ".join(words))
    return lines


def _time_and_loss(progress: Progress) -> list[str]:
    """Phrases for the time left and the losses, such as ["6 min left", "loss 2.31"]."""
    if _is_syncer_silent(progress):
        return []
    left_s = progress.health.get("left_s")
    words = [f"{short_duration(left_s)} left"] if left_s is not None else []
    if not math.isnan(progress.loss):  # only a demo evaluates the merged model itself
        return [*words, f"held-out {progress.loss:.3f}"]
    for label, metric_names in (("loss", ("loss",)), ("held-out", HELD_OUT)):
        loss = progress.sites_mean(*metric_names)
        if loss is not None:
            words.append(f"{label} {loss:.4g}")
    return words


def show_run(
    updates: Generator[Progress, None, None], as_json: bool, to_open: Launch | None = None
) -> None:
    """Show a run's updates until they end. `atoll demo` and `atoll chaos` use this too.

    If `to_open` is given, its dashboard is opened in a browser as soon as it is available.
    """
    with stopped_by_sigterm(), closing(updates), RunDisplay() as display:
        for progress in updates:
            if to_open is not None and to_open.dashboard:
                webbrowser.open(to_open.dashboard)
                to_open = None
            display.show(progress)
            if as_json:
                state = {"event": "progress", "phase": progress.phase, "share": progress.share}
                print_json({**state, "trained": progress.trained, "running": progress.running})
        display.show(progress)  # the same object may have changed after it was last yielded


@contextmanager
def stopped_by_sigterm() -> Iterator[None]:
    """Make SIGTERM end this command cleanly, as Ctrl-C does. A second SIGTERM is ignored."""

    def stop(number: int, _: FrameType | None) -> NoReturn:
        signal.signal(number, signal.SIG_IGN)
        raise SystemExit(128 + number)  # the shell's convention for death by a signal

    before = signal.signal(signal.SIGTERM, stop)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
