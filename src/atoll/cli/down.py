"""`atoll down`: end a run, download its model and files, and clean up.

A `Teardown` (`launcher/down.py`) does the work, and deletes nothing until the downloads are
verified. This module prints the results. `atoll up --new` reuses `take_down`.

A *part* is the run's syncer (its coordinator) or one of its training sites. A *place* is where a
part runs, such as `ssh://me@box`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from atoll.cli.headline import headline, next_step, summary_lines
from atoll.cli.launched_run import launched_run
from atoll.cli.output import (
    AcceptsHostKeys,
    AsJson,
    LaunchedRun,
    RunDir,
    RunStore,
    SitePlaces,
    print_json,
    warn,
)
from atoll.cli.summary import json_summary
from atoll.cli.watch import status_line
from atoll.common.observe.status import is_at_rest, outcome_in
from atoll.common.watcher import Poll
from atoll.core.settings import SettingsError
from atoll.core.wording import printable
from atoll.launcher.config.lookup import watcher_at
from atoll.launcher.config.sites import HERE
from atoll.launcher.down import Teardown
from atoll.launcher.down_model import ExportOptions, check_model_folder
from atoll.launcher.engines import engine_class
from atoll.launcher.found_run import FoundRun
from atoll.launcher.graceful_end import end_and_wait


def down(
    run: LaunchedRun,
    out: Annotated[
        Path | None, typer.Option(help="A new folder for the model. Default: NAME-model.")
    ] = None,
    base: Annotated[str, typer.Option(help="As in `atoll export`.")] = "",
    partial: Annotated[bool, typer.Option("--partial", help="As in `atoll export`.")] = False,
    fp32: Annotated[bool, typer.Option("--fp32", help="As in `atoll export`.")] = False,
    discard: Annotated[
        bool, typer.Option("--discard", help="Download nothing. The model is lost.")
    ] = False,
    only_stop: Annotated[
        bool, typer.Option("--only-stop", help="End the run, but download and delete nothing.")
    ] = False,
    sites: SitePlaces = None,
    at: RunStore = "",
    accepts_host_keys: AcceptsHostKeys = False,
    directory: RunDir = None,
    as_json: AsJson = False,
) -> None:
    """End a run, download its model and files, and clean up.

    NAME-output gets the run's dashboard, the logs, and the files that your command has written at
    each site. Nothing is deleted until all that is on this machine and verified. Files that aren't
    downloaded, such as optimizer states or files that don't fit here, stay on their machines, and
    you are told where. If a machine can't be reached, the exit code is 1, and you are told what may
    still cost money.

    With --only-stop, you can pass an operator's invite instead of the run.
    """
    options = ExportOptions(out, base, partial, fp32)
    if only_stop and (discard or options != ExportOptions()):
        raise SettingsError("--only-stop downloads and deletes nothing: remove the other options")
    if Path(run).suffix == ".invite" and Path(run).is_file():
        if not only_stop:
            raise SettingsError("an invite can only end a run: add --only-stop, or pass its folder")
        _stop_with_invite(Path(run), as_json)
        return
    with launched_run(run, sites, directory, at, accepts_host_keys, discard) as launched:
        if not discard:
            launched.refuse_untyped()
        if only_stop:
            _stop(launched, as_json)
        else:
            take_down(launched, options, discard, as_json)


def _stop(run: FoundRun, as_json: bool) -> None:
    """End a run, and stop its parts. Exits with 1 if a part may still be running."""
    with run.folder.locked():
        poll = Teardown(run, say=warn).stop()
    _print_end(poll, run.name, run.folder.root, as_json)
    _warn_of_failed_places(run)
    if run.failed_places:
        raise typer.Exit(1)


def _stop_with_invite(path: Path, as_json: bool) -> None:
    """End a run from a machine that only has an operator's invite."""
    watcher = watcher_at(path)
    _print_end(end_and_wait(watcher, warn), watcher.invite.run, path, as_json)


def _print_end(poll: Poll, name: str, path: Path, as_json: bool) -> None:
    """Print the result of --only-stop. `path` is the run's folder or invite."""
    if as_json:
        print_json(json_summary(poll, name))
    elif is_at_rest(poll.status):  # the run has ended, or is suspended
        print(f"{status_line(poll, name, path)}\n{next_step(path)}")
    else:
        print(f"run {name!r} is stopped\n{next_step(path)}")


def take_down(run: FoundRun, options: ExportOptions, discards: bool, as_json: bool) -> None:
    """End, fetch and delete a run. Exits with 1 if anything is left to do."""
    with run.folder.locked():
        teardown = Teardown(run, say=warn)
        if options.out is not None:
            check_model_folder(run, options.out)
        teardown.end(options, discards)
    rented = _rented_places(teardown)
    if as_json:
        print_json(_json_document(teardown, rented))
    else:
        _print_results(teardown, discards)
        if rented:
            names = ", ".join(rented)
            print(f"Atoll can't shut down {names}: if they are rented, release them yourself")
    if teardown.problems or run.failed_places:
        raise typer.Exit(1)


def _rented_places(teardown: Teardown) -> list[str]:
    """The run's places that keep costing money after their parts have stopped."""
    run = teardown.run
    parts_by_place = run.parts_by_place
    current_places = [place for place, parts in parts_by_place.items() if parts]
    former_places = teardown.dropped_places
    places = dict.fromkeys([*current_places, *former_places])
    return [place for place in places if place != HERE and engine_class(place).is_always_paid]


def _json_document(teardown: Teardown, rented: list[str]) -> dict[str, Any]:
    """What `--json` prints."""
    run = teardown.run
    failed_places = {
        place: {"parts": run.names_at(place), "why": why}
        for place, why in run.failed_places.items()
    }
    return {
        "command": "down",
        "model": str(teardown.model or ""),
        "outcome": outcome_in(teardown.status),
        "output": str(teardown.output or ""),
        "kept": teardown.kept,  # sentences about files that were neither downloaded nor deleted
        "cut_off": teardown.unfinished_sites,
        "why": "; ".join(teardown.problems),
        "left": failed_places,  # they couldn't be reached or cleaned up, so parts may still run
        "still_on": rented,
    }


def _print_results(teardown: Teardown, discards: bool) -> None:
    """Say where the model and the files are, and what is left to do."""
    run = teardown.run
    if teardown.status.get("phase") == "ended":
        print(f"run {run.name!r} {headline(teardown.status)}")
    for line in summary_lines(teardown.status, best_checkpoint=teardown.best_checkpoint):
        print(line)
    if teardown.model:
        is_last = "" if teardown.problems else ". It is the run's last model"
        print(f"the model is in {teardown.model}, and its checksums are verified{is_last}")
        print(f"  it has {teardown.training_in_model}")
        if teardown.is_partial:
            print(
                "  it only has the trained tensors: see its README.md. Unless the base model is "
                "quantized, this makes a whole model from its safetensors files:\n"
                f"  atoll export {teardown.model} --base BASE --out FOLDER"
            )
    if teardown.output:
        print(f"the logs and other files are in {teardown.output}")
    for name in teardown.unfinished_sites:
        print(f"  the command at {name} didn't finish, so its last files may be incomplete")
    for sentence in teardown.kept:
        print(printable(sentence))
    for problem in teardown.problems:
        warn(f"atoll: {problem}")
    if teardown.problems:
        what = "clean up anyway" if teardown.model else "give up the model"
        warn(f"Nothing was deleted: repeat this command, or {what} with `atoll down --discard`")
    _warn_of_failed_places(run)
    if run.failed_places and run.folder.root.exists():
        warn(f"if those machines are gone for good, delete {run.folder.root}")
    if not (teardown.problems or run.failed_places):
        print(f"run {run.name!r} is down" + (", and nothing was downloaded" if discards else ""))


def _warn_of_failed_places(run: FoundRun) -> None:
    """Warn about each place that couldn't be reached or cleaned up."""
    for place, why in run.failed_places.items():
        names = ", ".join(run.names_at(place)) or "anything"
        warn(f"atoll: {names} on {place} may still cost money: {why}")
