"""Prints the final report of `atoll demo` as a table.

`demo/report.py` measures the run. In the table, *goodput* is the share of the sites' time that went
into steps that were merged into the model. The *ledger* accounts for all trained tokens. The
*tapes* are the recordings from which the run is verified. A *fault* is a failure that the demo has
caused on purpose, such as killing a site.
"""

from __future__ import annotations

from statistics import median

from rich.console import Console
from rich.table import Table

from atoll.cli.quantities import megabytes
from atoll.demo.report import Fault, Report


def show_report(console: Console, report: Report) -> None:
    """Print the final report as a table."""
    table = Table(title=f"run '{report.run}'", title_justify="left", show_header=False)
    # `bytes_data_parallel` is the traffic in one direction.
    traffic_ratio = 2 * report.bytes_data_parallel / max(1, report.bytes_up + report.bytes_down)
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
            f"{megabytes(report.bytes_data_parallel)} each way: {traffic_ratio:.0f} times as much",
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

    A fault has *healed* once new work from its target was merged. Its `heal_s` is negative if it
    never healed, and its `at_s` is negative if it was skipped.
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
