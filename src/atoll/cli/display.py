"""The terminal display of `atoll up`, `atoll demo` and `atoll chaos`.

`RunDisplay` follows a run on standard error. It prints each *incident* (something that happened to
a process, such as a crash) once, and keeps a live view of the run's state below the incidents. If
standard error is redirected, it prints a line for every 10% of progress instead of the live view.

`show_report` prints the final report of a demo or a chaos test.
"""

from __future__ import annotations

import math
import time
from statistics import median
from typing import Self

from rich.console import Console, Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from atoll.cli.headline import HEALTH_COLOURS, MAX_SITES, metric_lines, truncated
from atoll.cli.quantities import megabytes, short_duration
from atoll.common.observe.account import account_in
from atoll.common.observe.held_out import HELD_OUT
from atoll.common.observe.status import is_at_rest
from atoll.core.states import AWAY, BUSY, LIVE
from atoll.demo.report import Fault, Report
from atoll.launcher.progress import Progress

BAR_COLUMNS = 30
SITE_STATES = {LIVE: "training", BUSY: "pausing", AWAY: "away"}
LAST_LINE_S = 10.0
"""With redirected output, a starting site's latest output line is printed at most this often."""


class RunDisplay:
    """A live display, as a context manager. Call `show` whenever there is new progress."""

    def __init__(self) -> None:
        self.console = Console(stderr=True)
        self._live = Live(console=self.console, refresh_per_second=2)
        self._stage = StartupStage("")
        self._num_incidents_shown = 0
        # The remaining fields keep redirected output from repeating itself.
        self._printed_tenths: int | None = None
        """The progress in the last progress line, in tenths of the run."""
        self._why_unknown = ""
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
            if line != before and time.monotonic() > printed_s + LAST_LINE_S:
                self._printed_lines[name] = (line, time.monotonic())
                self.console.print(Text(f"{name} | {line}"), soft_wrap=True)

    def _print_progress_line(self, progress: Progress) -> None:
        """Print a line for each tenth of the run. The line for 0% waits for a time estimate."""
        tenths = int(10 * progress.share)
        left_s = progress.health.get("left_s")
        if self._printed_tenths is None and tenths == 10:
            return  # the run had already ended: the command will extend it, or print its summary
        if progress.health.get("state") == "unknown":  # the syncer doesn't answer: say why, once
            if progress.health["why"] != self._why_unknown:
                self._why_unknown = progress.health["why"]
                self.console.print(Text(f"unknown: {self._why_unknown}"), soft_wrap=True)
            return
        if progress.status.get("length") == "unknown":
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
        "" if progress.status.get("length") == "unknown" else f"{progress.share:4.0%}",
        "  ".join(_time_and_loss(progress)),
    )
    why = _current_reason(progress)  # wrapped, not truncated: the advice is at the end
    last_lines = [f"{name} | {line}" for name, line in progress.last_lines.items()]
    metrics = [] if state == "unknown" else metric_lines(progress.status)
    lines = map(truncated, [*_site_lines(progress), *metrics, *last_lines])
    return Group(top_row, *([Text(why)] if why else []), *lines)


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
    is_known = progress.health.get("state") != "unknown"
    learners = progress.status.get("learners", {}) if is_known else {}
    account = account_in(progress.status)
    lines = []
    names = sorted({*progress.parts, *learners})[:MAX_SITES]
    for name in names:
        learner = learners.get(name, {})
        # Until a site has joined, only its machine knows what it is doing, such as "queued".
        doing = progress.parts.get(name) or SITE_STATES.get(learner.get("state", ""), "running")
        words = [f"  {name:<{max(map(len, names))}}", f"{doing:<10}"]
        if account.share_of(name):
            words.append(f"{account.share_of(name):4.0%} of the training")
        if learner.get("step_s") and learner["state"] != AWAY:
            words.append(f"{learner['step_s']:.2f} s a step")
            if "loss" in learner["figures"]:
                words.append(f"loss {learner['figures']['loss']:.4g}")
        lines.append("  ".join(words))
    return lines


def _time_and_loss(progress: Progress) -> list[str]:
    """Phrases for the time left and the losses, such as ["6 min left", "loss 2.31"]."""
    if progress.health.get("state") == "unknown":
        return []
    left_s = progress.health.get("left_s")
    words = [f"{short_duration(left_s)} left"] if left_s is not None else []
    if not math.isnan(progress.loss):  # only a demo evaluates the merged model itself
        return [*words, f"held-out {progress.loss:.3f}"]
    for label, names in (("loss", ("loss",)), ("held-out", HELD_OUT)):
        loss = progress.sites_mean(*names)
        if loss is not None:
            words.append(f"{label} {loss:.4g}")
    return words


def show_report(console: Console, report: Report) -> None:
    """Print the final report as a table. `Report` explains the metrics."""
    table = Table(title=f"run '{report.run}'", title_justify="left", show_header=False)
    # `bytes_data_parallel` is the traffic in one direction.
    ratio = 2 * report.bytes_data_parallel / max(1, report.bytes_up + report.bytes_down)
    worse = f", WORSE than its best, {report.loss_best:.3f}" if report.is_ruined else ""
    loss = f"{report.loss_first:.3f} -> {report.loss_last:.3f} nats per token{worse}"
    rows = [
        ("held-out loss", loss),
        ("data", _data(report)),
        ("goodput", _goodput(report)),
        ("participation", f"{report.participation:.1%} of live sites in an average merge"),
        ("tokens", _tokens(report)),
        ("merges", f"{report.merges} in {report.seconds:.0f} s"),
        ("faults", _faults(report)),
        ("ledger", "balanced" if report.ledger_balanced else "NOT BALANCED"),
        ("tapes", "verified" if report.verified else f"FAILED: {', '.join(report.checks_failed)}"),
        ("bytes", f"{megabytes(report.bytes_up)} up, {megabytes(report.bytes_down)} down"),
        (
            "data-parallel",
            f"{megabytes(report.bytes_data_parallel)} each way: {ratio:.0f} times as much",
        ),
        ("run folder", report.run_dir),
    ]
    for name, text in rows:
        table.add_row(name, text)
    console.print(table)


def _tokens(report: Report) -> str:
    share = report.tokens_merged / max(1, report.tokens_trained)
    return f"{report.tokens_merged:,} merged of {report.tokens_trained:,} trained ({share:.0%})"


def _goodput(report: Report) -> str:
    return f"{report.goodput:.1%} of the sites' time went into merged steps"


def _data(report: Report) -> str:
    if not report.data_passes and not report.repeated_items:
        return report.data
    epochs = "1 full epoch" if report.data_passes == 1 else f"{report.data_passes} full epochs"
    return f"{report.data}; {epochs}, {report.repeated_items:,} samples repeated"


def _faults(report: Report) -> str:
    """The number of healed faults, then a line for each kind of fault.

    A fault has *healed* once new work from its target was merged. A negative time means never.
    """
    if not report.fault_list:
        return "none"
    kinds: dict[str, list[Fault]] = {}
    for fault in report.fault_list:
        kinds.setdefault(fault.kind, []).append(fault)
    lines = [f"{report.healed} of {report.faults} healed"]
    for kind, faults in kinds.items():
        healed_s = [fault.heal_s for fault in faults if fault.heal_s >= 0]
        text = f"{kind} of {faults[0].who}" if len(faults) == 1 else f"{kind} x {len(faults)}"
        if healed_s:
            text += f": merged again after {median(healed_s):.1f} s"
        if len(healed_s) < len(faults):
            text += f", {len(faults) - len(healed_s)} NOT healed"
        skipped = sum(fault.at_s < 0 for fault in faults)
        if skipped:
            text += f" ({skipped} skipped, because the target was gone)"
        lines.append(text)
    return "\n".join(lines)
