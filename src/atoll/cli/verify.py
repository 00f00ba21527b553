"""`atoll verify`: replay a run's recordings, and check every decision.

The syncer and the sites record each event and each decision in *tapes*. Their logic is
deterministic, so replaying the events must give the same decisions. The checks are in
`common/observe/tape/verify.py`; this module prints their report.
"""

from __future__ import annotations

from dataclasses import asdict

import typer
from rich.table import Table

from atoll.cli.output import AsJson, RecordedRun, print_json, table_console
from atoll.common.observe.tape import verify as verifier


def verify(
    run_dir: RecordedRun,
    as_json: AsJson = False,
) -> None:
    """Check a run's recordings for wrong decisions and double-counted work.

    This replays the recorded run and checks that every decision comes out the same. The exit code
    is 1 if a check fails.
    """
    tapes = run_dir / "tapes"
    report = verifier.verify(tapes if tapes.is_dir() else run_dir)
    if as_json:
        print_json({"command": "verify", **asdict(report)})
    else:
        _show(report)
    if not report.ok:
        raise typer.Exit(1)


def _show(report: verifier.VerifyReport) -> None:
    console = table_console()
    table = Table(title=f"recordings of {', '.join(report.parties)}", title_justify="left")
    for heading in ("", "check", "what must hold", "found"):
        table.add_column(heading)
    for check in report.checks:
        result = "[green]ok[/]" if check.ok else "[red]no[/]"
        table.add_row(result, check.name.replace("_", " "), check.rule, check.detail)
    console.print(table)
    for title, lines in (("torn", report.torn), ("missing", report.missing), ("", report.notes)):
        for line in lines:
            console.print(f"{title} {line}".strip())
