"""The command line: `atoll <command>`. One file per command, loaded only when it is called.

To add a command `watch`, write `atoll/cli/watch.py` with a function `watch` whose parameters are
`Annotated[..., typer.Option(...)]`, and add its line to `GROUPS`. `atoll --help` only reads that
table and loads no command. `atoll watch --help` does load the file, so import slow packages (torch)
inside the function.

Rules for every command:

* Exit codes: 0 success; 1 a check failed, or the same command may work later; 2 the user has to
  change something; 130 Ctrl-C. A supervisor should restart a command after 1, but not after 2.
  An error leads to 1 unless it says otherwise (`atoll/errors.py`).
* If the user can fix an error, raise one of our own exception classes. Put the fix in its message
  or in its `fix` attribute. The error is printed here without a traceback. Any other exception,
  including a failed assertion, is a bug in Atoll and keeps its traceback.
* With `--json`, standard output holds one JSON document and nothing else. A command that reports
  progress writes one document per line, with the result last. An error is
  `{"error": {"kind", "message", "fix"}}`. Progress and other text go to standard error.
"""

from __future__ import annotations

import errno
import importlib
import inspect
import re
import sys
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Annotated, Any, Final

import typer
from rich.markup import escape
from typer.core import TyperCommand

from atoll import __version__
from atoll.cli.output import print_json
from atoll.core.wording import printable
from atoll.errors import is_temporary

GROUPS: Final[dict[str, dict[str, str]]] = {
    "Start here": {
        "demo": "Train at three sites, kill one, and watch the run recover.",
        "up": "Start training: locally, over SSH, or on Slurm, Kubernetes, Ray or a cloud.",
        "ls": "List the runs in this folder, and what is still running.",
        "watch": "Show how a run is doing, and what to do if something is wrong.",
        "logs": "Show the output of a site or syncer that `atoll up` has started.",
        "down": "End a run, download its model and files, and clean up.",
    },
    "Start a run manually": {
        "init": "Prepare a run: run file, certificates, invite.",
        "syncer": "Start a run's syncer.",
        "run": "Run an unmodified training command as one site of a run.",
        "invite": "Write an invite for a single site.",
        "export": "Save the merged model in a folder that from_pretrained can load.",
    },
    "Before a run": {
        "plan": "Estimate a run's time, bandwidth, memory and cost.",
        "doctor": "Check whether this machine is ready.",
        "gpu-check": "Test Atoll on this machine's GPUs, and print a report for an issue.",
    },
    "When something goes wrong": {
        "remove": "Continue without a site that won't come back, or revoke its invites.",
        "rollback": "Return to an earlier snapshot of the model.",
        "move": "Move a run into a bucket or a shared folder.",
    },
}
"""Every command and its line in `atoll --help`, in the order shown there."""
COMMANDS: Final = {name: line for group in GROUPS.values() for name, line in group.items()}
HIDDEN: Final = ("part", "relay", "learner", "chaos", "verify")
"""Commands that `atoll --help` doesn't list: they are for Atoll itself and its developers."""
OTHER_FOLDER = "use a folder that you can write to"
FREE_SPACE = "free some disk space, or use another disk"
DISK_FIXES: Final[dict[int | None, str]] = {
    errno.EACCES: OTHER_FOLDER,
    errno.EPERM: OTHER_FOLDER,
    errno.EROFS: OTHER_FOLDER,
    errno.ENOTDIR: "name a folder, or a path that doesn't exist yet",
    errno.ENOSPC: FREE_SPACE,
    errno.EDQUOT: FREE_SPACE,
}
"""The disk errors that the user can fix, and how."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command, and turn errors into messages and exit codes."""
    command_line = list(sys.argv[1:] if argv is None else argv)
    # Everything after "--" is the user's training command, which may have a --json of its own.
    arguments = list(takewhile(lambda word: word != "--", command_line))
    try:
        build_app(arguments)(args=command_line, prog_name="atoll")
    except KeyboardInterrupt:
        return 130
    except OSError as error:
        if error.errno not in DISK_FIXES:
            raise
        path = f"{error.filename}: " if error.filename else ""
        fix = DISK_FIXES[error.errno]
        _print_error(arguments, error, f"{path}{error.strerror}", fix)
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        return 1 if is_full else 2  # whatever filled the disk may clean up again
    except Exception as error:  # print our own errors; any other is a bug, so keep its traceback
        if not is_users_mistake(error):
            raise
        _print_error(arguments, error, str(error), str(getattr(error, "fix", "")))
        return 1 if is_temporary(error) else 2
    return 0


def _print_error(arguments: list[str], error: Exception, message: str, fix: str) -> None:
    """Print an error, as text or as JSON. `fix` is empty if the message already includes the fix.

    An error may have two more attributes: `table` has lines to print below the message, and
    `context` has lines to print above it, such as the output of a failed subprocess.
    """
    if "--json" in arguments:
        kind, message = type(error).__name__, "\n".join([message, *getattr(error, "table", ())])
        print_json({"error": {"kind": kind, "message": message, "fix": fix}})
    else:
        for line in getattr(error, "context", [])[-30:]:
            print(f"  | {line}", file=sys.stderr)
        print("atoll:", *printable(message).split(), file=sys.stderr)  # on one line
        for row in getattr(error, "table", ()):
            print(f"  {row}", file=sys.stderr)
        if fix:
            print(f"  fix: {fix}", file=sys.stderr)


class _CommandWithTrainingCommand(TyperCommand):
    """For `atoll up` and `atoll run`, whose arguments end with the user's training command.

    Without `--` before the training command, its options are parsed as Atoll's. This class adds
    that hint to the error for an unknown option.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        has_dashes = "--" in args
        try:
            return super().parse_args(ctx, args)
        except Exception as error:  # versions of typer keep this class in different places
            if type(error).__name__ == "NoSuchOption" and not has_dashes:
                vars(error)["message"] += " (if it is your command's, put -- before the command)"
            raise


def build_app(arguments: Sequence[str]) -> typer.Typer:
    """Build the typer application. Only the command named in `arguments` is imported."""
    app = typer.Typer(
        help="Train one model on several machines, without a fast network.",
        no_args_is_help=True,
        add_completion=False,
        context_settings={"help_option_names": ["-h", "--help"]},
        pretty_exceptions_enable=False,
    )
    app.callback()(_options)
    # The first argument that names a command; empty for a plain `atoll --help`.
    requested = next((argument for argument in arguments if argument in (*COMMANDS, *HIDDEN)), "")
    if requested in HIDDEN:
        app.command(requested, hidden=True)(load(requested))
    for group, commands in GROUPS.items():
        for name, line in commands.items():
            function = load(name) if name == requested else _not_loaded
            text = _help_of(function)
            cls = _CommandWithTrainingCommand if name in ("up", "run") else TyperCommand
            app.command(name, cls=cls, short_help=line, help=text, rich_help_panel=group)(function)
    return app


def _help_of(function: Callable[..., Any]) -> str:
    """The docstring with one line per paragraph, for typer to wrap, and with brackets escaped."""
    text = inspect.getdoc(function) or ""
    return escape(re.sub(r"(?<!\n)\n(?!\n)", " ", text))


def load(name: str) -> Callable[..., Any]:
    """Import a command's module, and return its function."""
    name = name.replace("-", "_")
    command: Callable[..., Any] = getattr(importlib.import_module(f"atoll.cli.{name}"), name)
    return command


def is_users_mistake(error: Exception) -> bool:
    """Whether the error is one of our own classes, whose messages are written for the user."""
    is_ours = type(error).__module__.partition(".")[0] == "atoll"
    return is_ours and not isinstance(error, AssertionError)


def _not_loaded() -> None:
    # A stand-in for a command that is listed in the help, but isn't imported.
    raise AssertionError("typer ran a command that isn't on the command line")


def _show_version(is_wanted: bool) -> None:
    if is_wanted:
        typer.echo(f"atoll {__version__}")
        raise typer.Exit


def _options(
    version: Annotated[
        bool,
        typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version."),
    ] = False,
) -> None:
    """Options of `atoll` itself."""
