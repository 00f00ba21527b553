"""Takes a run down and prints the results, for `atoll down` and `atoll up --new`."""

from __future__ import annotations

import sys
from functools import partial as bound

import typer

from atoll.cli.output import print_json
from atoll.launch.down import Teardown, WantedExport
from atoll.launch.found_run import FoundRun


def take_down(found: FoundRun, wanted: WantedExport, discards: bool, as_json: bool) -> None:
    """End, fetch and delete a run. Exits with 1 if anything is left to do."""
    with found.folder.locked():
        teardown = Teardown(found, say=bound(print, file=sys.stderr))
        if wanted.out is not None:
            teardown.check_out(wanted.out)
        teardown.end(wanted, discards)
    rented = [on for on, parts in found.found.items() if parts and on.startswith("ssh:")]
    if as_json:
        left = {on: {"parts": found.names_at(on), "why": why} for on, why in found.left.items()}
        print_json(
            {
                "command": "down",
                "model": str(teardown.model or ""),
                "output": str(teardown.output or ""),
                "kept": teardown.kept,
                "why": "; ".join(teardown.problems),
                "left": left,
                "still_on": rented,
            }
        )
    else:
        _print_results(teardown)
        if rented:
            names = ", ".join(rented)
            print(f"Atoll can't switch off {names}: if you rent them, end that yourself")
    if teardown.problems or found.left:
        raise typer.Exit(1)


def _print_results(teardown: Teardown) -> None:
    found, warn = teardown.run, bound(print, file=sys.stderr)
    if teardown.model:
        print(f"the model is in {teardown.model}, and verified")
        print(
            "  it is the run's last model. If your trainer keeps a best one, that is in its folder"
        )
    if teardown.output:
        print(f"the logs and other files are in {teardown.output}")
    for sentence in teardown.kept:
        print(sentence)
    for problem in teardown.problems:
        warn(f"atoll: {problem}")
    if teardown.problems:
        what = "clean up anyway" if teardown.model else "give up the model"
        warn(f"Nothing was deleted: repeat this command, or {what} with --discard")
    for on, why in found.left.items():
        names = ", ".join(found.names_at(on)) or "anything"
        warn(f"atoll: {names} on {on} may still cost money: {why}")
    if found.left and found.folder.root.exists():
        warn(f"if those machines are gone for good, delete {found.folder.root}")
    if not (teardown.problems or found.left):
        print(f"run {found.name!r} is down")
