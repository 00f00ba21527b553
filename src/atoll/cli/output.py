"""What all commands share: common arguments and options, and helpers for JSON, tables and logs.

Each `Annotated` alias below is a typer argument or option. A command uses the alias as the type of
a parameter, so that its spelling and help are the same everywhere.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.console import Console

from atoll.core.wording import printable


def path_of_run(path: Path) -> Path:
    """Replace the name of a run from `atoll up` by its folder: `reef` by `.atoll/runs/reef`."""
    # Deferred, because --help must be quick.
    from atoll.core.settings import SettingsError
    from atoll.launcher.config.lookup import folder_named, folders_here
    from atoll.launcher.config.run_folder import RunFolder

    is_single_word = len(path.parts) == 1
    if not is_single_word or path.is_file() or RunFolder(path).invite.exists():
        return path
    named = folder_named(path.name)
    if named.invite.exists():
        return named.root
    others = [] if path.exists() else [folder.root.name for folder in folders_here()]
    if others:
        raise SettingsError(f"there is no run {path}. The runs here are: {', '.join(others)}")
    return path


def _run_argument(help_text: str) -> Any:
    """A typer argument that takes a path, or the name of a run that `atoll up` has started."""
    return typer.Argument(help=help_text, callback=path_of_run)


# The ways to name a run. They differ in the access that a command needs: the run's secret, an
# operator's rights, read access, the syncer's settings, the recordings, or the launcher's records.
OwnedRun = Annotated[Path, _run_argument("The run's name or its own folder.")]
OperatedRun = Annotated[Path, _run_argument("The run's name or folder, or an operator's invite.")]
# With --site, this run needn't be known here yet, so `updated_run_path` resolves it.
WatchedRun = Annotated[Path, typer.Argument(help="The run's name, folder, invite or bucket.")]
ServedRun = Annotated[Path, _run_argument("The run's name, its folder, or its run file.")]
RecordedRun = Annotated[Path, _run_argument("The run's name or folder, or a folder of recordings.")]
LaunchedRun = Annotated[str, typer.Argument(help="The run's name, file or folder.")]
WaitsForOptimizer = Annotated[
    bool,
    typer.Option(
        "--wait-for-optimizer",
        help="Keep waiting for a torch optimizer if the command first updates its weights without "
        "one, as a preparation. Normally such a command is stopped.",
    ),
]
RunDir = Annotated[
    Path | None, typer.Option("--dir", help="Run folder. Default: .atoll/runs/NAME.")
]
SitePlaces = Annotated[
    list[str] | None,
    typer.Option(
        "--site",
        metavar="PLACE",
        help="A machine of the run, if you started it from another computer.",
    ),
]
RunStore = Annotated[
    str,
    typer.Option(
        "--at", metavar="STORE", help="With --site: the run's bucket or shared folder, if any."
    ),
]
AcceptsHostKeys = Annotated[
    bool, typer.Option("--accept-host-keys", help="Trust new SSH host keys without asking.")
]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON document.")]
JsonLines = Annotated[bool, typer.Option("--json", help="Print JSON lines, then the report.")]
OpensDashboard = Annotated[
    bool, typer.Option("--open", help="Open the run's dashboard in a browser.")
]

REDIRECTED_COLUMNS: Final = 110
"""The minimum width for tables when the output goes to a file or a pipe."""


def print_json(document: Mapping[str, Any]) -> None:
    """Print a JSON document as one line. Raises ValueError for NaN and infinity."""
    print(json.dumps(document, allow_nan=False), flush=True)


def warn(text: str) -> None:
    """Print to standard error. The text may quote another machine."""
    print(printable(text), file=sys.stderr)


def can_prompt() -> bool:
    """Whether there is a terminal in which the user can answer a question."""
    return sys.stdin.isatty() and sys.stderr.isatty()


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
