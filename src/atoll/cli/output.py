"""How commands print JSON, tables and logs, and the arguments that several of them take."""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.console import Console


def _run_argument(text: str) -> Any:
    """An argument that is a path, or else the name of a run that `atoll up` has started."""

    def resolve(path: Path) -> Path:
        # Deferred, because --help must be quick.
        from atoll.core.settings import SettingsError
        from atoll.launcher.config.run_folder import RunFolder, folder_named, folders_here

        if len(path.parts) != 1 or path.is_file() or RunFolder(path).invite.exists():
            return path
        named = folder_named(path.name)
        if named.invite.exists():
            return named.root
        others = [] if path.exists() else [folder.root.name for folder in folders_here()]
        if others:
            raise SettingsError(f"there is no run {path}. The runs here are: {', '.join(others)}")
        return path

    return typer.Argument(help=text, callback=resolve)


OwnedRun = Annotated[Path, _run_argument("The run's name or its own folder.")]
OperatedRun = Annotated[Path, _run_argument("The run's name or folder, or an operator's invite.")]
WatchedRun = Annotated[Path, _run_argument("The run's name, folder, invite or bucket.")]
ServedRun = Annotated[Path, _run_argument("The run's name, its folder, or its run file.")]
RecordedRun = Annotated[Path, _run_argument("The run's name or folder, or a folder of recordings.")]
LaunchedRun = Annotated[str, typer.Argument(help="The run's name, file or folder.")]
WaitsForOptimizer = Annotated[
    bool,
    typer.Option(
        "--wait-for-optimizer",
        help="Don't stop a command that updates weights without a torch optimizer, because that is "
        "only a preparation.",
    ),
]
RunDir = Annotated[
    Path | None, typer.Option("--dir", help="Run folder. Default: .atoll/runs/NAME.")
]
SitePlaces = Annotated[
    list[str] | None,
    typer.Option("--site", metavar="PLACE", help="Without the run's folder: look for it here."),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON document.")]
JsonLines = Annotated[bool, typer.Option("--json", help="Print JSON lines, then the report.")]
OpensDashboard = Annotated[bool, typer.Option("--open", help="Open the run's page in a browser.")]

REDIRECTED_COLUMNS: Final = 110


def print_json(document: Mapping[str, Any]) -> None:
    """Print a JSON document as one line. Raises ValueError for NaN and infinity."""
    print(json.dumps(document, allow_nan=False), flush=True)


def table_console() -> Console:
    """A console for tables. If output is redirected, it is wider than rich's default."""
    console = Console()
    return console if console.is_terminal else Console(width=max(REDIRECTED_COLUMNS, console.width))


def log_to_stderr(level: str) -> None:
    """Write the log to standard error, with the local time on each line."""
    logging.basicConfig(
        level=level.upper(),
        stream=sys.stderr,
        format="%(asctime)s %(levelname)s %(name)s %(message)s",
        datefmt="%Y-%m-%dT%H:%M:%S",
    )
