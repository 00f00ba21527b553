"""`atoll up`: start a whole run, and show it until it ends."""

from __future__ import annotations

import re
import shlex
import signal
import sys
import tomllib
import webbrowser
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from types import FrameType
from typing import Annotated, Any, NoReturn

import msgspec
import tomli_w
import typer

from atoll.cli.display import RunDisplay
from atoll.cli.down import take_down, warn
from atoll.cli.headline import headline, summary_lines
from atoll.cli.output import JsonLines, OpensDashboard, RunDir, WaitsForOptimizer, print_json
from atoll.common.observe.status import is_at_rest, outcome_in
from atoll.core import problems
from atoll.core.explain import Audience, explain
from atoll.core.settings import SettingsError
from atoll.core.states import Outcome
from atoll.launcher.config.run_folder import (
    RunFolder,
    file_of_run,
    folder_named,
    invite_at,
    run_file_name,
)
from atoll.launcher.config.sites import HERE, SitesFile, read_sites, sites_in
from atoll.launcher.core import EXIT_CODES
from atoll.launcher.down import ExportOptions
from atoll.launcher.earlier_model import NOTE, last_fetched, record_new_start
from atoll.launcher.engines import kind_of
from atoll.launcher.experiment import experiment_of, saved_experiment
from atoll.launcher.found_run import found_run
from atoll.launcher.health import REPEAT, best_checkpoint
from atoll.launcher.outputs import numbered_paths
from atoll.launcher.parts import Places
from atoll.launcher.placement import PlaceSurvey
from atoll.launcher.progress import Progress
from atoll.launcher.request import LaunchRequest
from atoll.launcher.rescue import LogLostError
from atoll.launcher.up import Launch

MOST_CHANGES = 5
"""How many changes of an experiment are named."""


def up(
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar="FILE | -- COMMAND", help="A run file, or the command that trains."),
    ] = None,
    sites: Annotated[
        list[str] | None,
        typer.Option(
            "--site",
            metavar="PLACE",
            help="here, ssh://me@box, slurm://me@login/PARTITION, k8s://CONTEXT/NAMESPACE, "
            "ray://HEAD or sky://CLOUD. Repeat it for each site. Words after the place are added "
            "to that site's command, such as a smaller batch: --site 'PLACE WORDS'.",
        ),
    ] = None,
    name: Annotated[str, typer.Option(help="The run's name. Default: this folder's.")] = "",
    steps: Annotated[
        int,
        typer.Option(
            min=0,
            show_default=False,
            help="Optimizer steps of all sites together. Default: as in the trainer's config.",
        ),
    ] = 0,
    data: Annotated[
        str,
        typer.Option(
            metavar="KIND",
            help="`own` if each site has its own data, so that their epochs add up. Also `iid` "
            "or `non-iid`, for own data of one kind or of several, and `same`.",
        ),
    ] = "",
    allow_duplicate_work: Annotated[
        bool,
        typer.Option(
            "--allow-duplicate-work",
            help="Go on even if no time is saved, or if two sites train on the same batches.",
        ),
    ] = False,
    corrections: Annotated[
        list[str] | None,
        typer.Option(
            "--job",
            metavar="KEY=VALUE",
            help="Correct a guess about the training, as in training=supervised.",
        ),
    ] = None,
    setup: Annotated[
        str, typer.Option(metavar="CODE", help="Bash code that installs or activates everything.")
    ] = "",
    secrets: Annotated[
        list[str] | None,
        typer.Option("--secret", metavar="NAME", help="Pass on this environment variable."),
    ] = None,
    gpus: Annotated[str, typer.Option(help="GPUs for each site, such as 8 or A100:8.")] = "",
    image: Annotated[str, typer.Option(help="Container image, for Kubernetes and clouds.")] = "",
    at: Annotated[
        str, typer.Option(metavar="STORE", help="Keep the run in a bucket or a shared folder.")
    ] = "",
    wait_for_optimizer: WaitsForOptimizer = False,
    directory: RunDir = None,
    only_print: Annotated[
        bool, typer.Option("--print", help="Show the manifests and scripts, and start nothing.")
    ] = False,
    detach: Annotated[
        bool, typer.Option("--detach", help="Exit once the sites train or are queued.")
    ] = False,
    continues: Annotated[
        bool,
        typer.Option(
            "--continue",
            help="Train the run's model on: after an edit or `down`, or from a site's copy.",
        ),
    ] = False,
    is_new: Annotated[
        bool, typer.Option("--new", help="Take the run down, as `atoll down` does, and start anew.")
    ] = False,
    reinvited: Annotated[
        list[str] | None,
        typer.Option("--reinvite", metavar="SITE", help="Take back a site that was revoked."),
    ] = None,
    as_json: JsonLines = False,
    opens: OpensDashboard = False,
) -> None:
    """Start a whole run: here, over SSH, on Slurm, Kubernetes or Ray, or in clouds.

    For example:
    `atoll up --site ssh://me@box --site slurm://me@login/gpu -- trl sft --config sft.yaml`

    This checks every site, copies the working folder, runs the setup, starts the syncer and the
    sites, and shows the run. Repeating it only starts what is missing, and removes sites that you
    have left out. If the syncer's machine is gone, leave it out too: the run goes on at the others.
    If the command, the code or a config has changed, you choose between --continue
    and --new. Ctrl-C stops the sites on this machine; all others go on, and heal by themselves.
    `atoll down` fetches the model, and the files that the sites have written. After that,
    --continue goes on from the fetched model.

    Exit codes: 0 the run is complete, or --detach has started it; 3 it is suspended, and repeating
    the command continues it; 4 it has ended, but is incomplete; 1 and 2 errors.
    """
    launch: dict[str, Any] = {"setup": setup, "secrets": secrets, "image": image, "at": at}
    launch["wait_for_optimizer"] = wait_for_optimizer
    run = {"data": data, "allow_duplicate_work": allow_duplicate_work}
    if continues and is_new:
        raise SettingsError("pass either --continue or --new")
    repeat, may_lose_log = REPEAT, continues
    if continues or is_new:
        repeat += f" (without {'--new' if is_new else '--continue'})"
    path = None
    if sites and words:
        launch["command"] = shlex.join(words)
        name = name or re.sub(r"[^\w.-]+", "-", Path.cwd().name, flags=re.ASCII).strip("._-")
        tables = {
            "run": {"run": name, "budget_steps": steps}
            | {key: run[key] for key in run if run[key]},
            "job": _job_table(corrections or []),
            "launch": {key: value for key, value in launch.items() if value},
        }
        folder = RunFolder(directory) if directory else folder_named(name)
        text = _run_file_text(tables, sites, gpus, name, folder)
        file = sites_in(tomllib.loads(text))
    elif sites or len(words or ()) != 1:
        raise SettingsError(
            "pass a run file, or sites and a command: atoll up --site here -- python train.py"
        )
    elif name or steps or corrections or gpus or any((launch | run).values()):
        raise SettingsError("with a run file, the run's settings belong in it: remove the options")
    else:
        assert words is not None
        path = file_of_run(words[0], directory)
        if path is None and continues:
            path = _fetched_run_file(words[0])
        path = path or Path(words[0])
        file, text = read_sites(path, path.stem), path.read_text(encoding="utf-8")
        folder = RunFolder(directory) if directory else _folder_of(path) or folder_named(file.name)
    if only_print:
        rendered = LaunchRequest(file, folder).render()
        if sites:
            print(f"# ======== the run file\n{text}")
        print(rendered)
        return
    experiment, earlier = experiment_of(file, path, folder), saved_experiment(folder)
    if earlier is not None and not (continues or is_new):
        changes = experiment.changes_since(earlier)
        if changes:
            continues = _asked_to_continue(file.name, changes)
            is_new = not continues
        else:  # files that have appeared since are no reason to restart the sites
            experiment = msgspec.structs.replace(experiment, files=earlier.files)
    if is_new and folder.invite.exists():
        _take_down_earlier(file, folder, as_json)
    request = LaunchRequest(file, folder, text, detach, experiment=experiment, repeat=repeat)
    request = replace(request, reinvited=reinvited or (), may_lose_log=may_lose_log)
    has_folder = bool(folder.run_ids)
    model = _fetched_model(file.name) if continues and not has_folder else None
    if not (has_folder or continues):
        record_new_start(file.name)
    launched = Launch(replace(request, earlier_model=model, continues=continues and has_folder))
    try:
        _show(launched, as_json, opens)
    except LogLostError as error:
        _confirm_rescue(error)
        launched = Launch(replace(launched.request, may_lose_log=True))
        _show(launched, as_json, opens)
    core = launched.core
    outcome = core.outcome or outcome_in(core.status)
    _print_result(launched, outcome, as_json)
    if outcome or core.has_ended:
        raise typer.Exit(EXIT_CODES[outcome])


def _show(launched: Launch, as_json: bool, opens: bool) -> None:
    try:
        show_run(launched.run(), as_json, launched if opens else None)
    except KeyboardInterrupt:
        what = "goes on at the other sites" if launched.core.has_remote_parts else "is stopped"
        if launched.core.stage == "syncer" and not launched.core.has_ended:
            warn(f"run {launched.name!r} isn't up yet, and nothing is lost: {REPEAT} to go on")
        elif launched.core.has_ended:
            warn(f"run {launched.name!r} is over. To fetch its model: {_down(launched)}")
        else:
            warn(f"run {launched.name!r} {what}; {_next(launched)}")
        here = launched.places[HERE].states()
        _warn_of_cut_off(name for name, state in here.items() if state.is_cut_off)
        raise


def _print_result(launched: Launch, outcome: Outcome | None, as_json: bool) -> None:
    file, status = launched.request.file, launched.progress.status
    if as_json:
        states = {name: state.phase for name, state in launched.core.states.items()}
        result = {
            "command": "up",
            "run": file.name,
            "over": launched.core.has_ended,
            "outcome": outcome,
            "parts": states,
        }
        print_json(result | {"cost": status.get("cost", 0.0), "was_over": launched.was_over})
    elif outcome == "suspended":
        problem = problems.RunSuspended(f"no site is left. See `atoll logs {file.name} SITE`")
        why = f"is suspended: {explain(problem, Audience('up', launched.request.repeat))}"
        if is_at_rest(status):
            why = headline(status)
        print(f"run {file.name!r} {why}")
        print(
            *summary_lines(status),
            f"to end it with the model that it has: {_down(launched)}",
            sep="\n",
        )
        _warn_of_rented(launched)
    elif launched.core.has_ended:
        unknown = "is over, but its last status can't be read, so it may be incomplete"
        print(f"run {file.name!r} {headline(status) if outcome else unknown}")
        best = best_checkpoint(launched.core.states)
        for line in summary_lines(status, f"{best[1]} at {best[0]}" if best else ""):
            print(line)
        sites = launched.core.sites.items()
        _warn_of_cut_off(
            name
            for name, site in sites
            if site.is_cut_off and (launched.was_over or site.node.is_sent_home)
        )
        if launched.was_over:
            print(
                "it was already over, so nothing was trained. To train again, as after an "
                "edit, add --new. With a larger length, --continue trains its model on"
            )
        print(f"next: {_down(launched)}")
    else:
        print(f"run {file.name!r} is up; {_next(launched)}")


def _warn_of_rented(launched: Launch) -> None:
    places = dict.fromkeys(part.table.on for part in launched.core.parts.values())
    if rented := [on for on in places if on != HERE and launched.places[on].is_always_paid]:
        print(f"Atoll can't switch off {', '.join(rented)}, so they may still cost money")


def _warn_of_cut_off(sites: Iterable[str]) -> None:
    names = ", ".join(sites)
    if names:
        warn(
            f"the command didn't finish at {names}, so what it saves at its end may be missing "
            "or incomplete. The run's model isn't affected"
        )


def _asked_to_continue(name: str, changes: list[str]) -> bool:
    """Ask whether to continue the run or to start a new one. Without a terminal, this raises."""
    text = f"run {name!r} was started with another experiment: " + "; ".join(changes[:MOST_CHANGES])
    if len(changes) > MOST_CHANGES:
        text += f"; and {len(changes) - MOST_CHANGES} more"
    if not _can_ask():
        raise SettingsError(
            f"{text}. Add --continue to train its model on with these changes, or --new to fetch "
            "its model and start a new run"
        )
    print(text, file=sys.stderr)
    question = "[c]ontinue its model with these changes, or fetch it and start a [n]ew run?"
    answer = ""
    while answer not in ("c", "n"):
        answer = typer.prompt(question, err=True).lower()[:1]
    return answer == "c"


def _confirm_rescue(error: LogLostError) -> None:
    """Raise unless the user wants to give up the log. Its machine may only be rebooting."""
    if _can_ask() and typer.confirm(f"{error}. Go on?", err=True):
        return
    raise SettingsError(
        f"{error}. To do so, add --continue. If you can bring the syncer's machine "
        "or disk back, do that instead"
    ) from error


def _can_ask() -> bool:
    return sys.stdin.isatty() and sys.stderr.isatty()


def _take_down_earlier(file: SitesFile, folder: RunFolder, as_json: bool) -> None:
    other = invite_at(folder.invite).run
    if other != file.name:
        raise SettingsError(f"{folder.root} belongs to run {other!r}: use another --dir")
    with closing(Places(file.name, folder)) as places:
        survey = PlaceSurvey(places, folder)
        survey.ask(on for _, on in survey.recorded)
        survey.give_up_silent(file)
    with found_run(file.name, folder, [], "") as found:
        take_down(found, ExportOptions(), discards=False, as_json=as_json)


def _fetched_model(name: str) -> Path | None:
    """The model of a run that was taken down. None if its first start has failed."""
    model = last_fetched(name)
    if model is None and any(Path(f"{name}-{what}").exists() for what in ("model", "output")):
        raise SettingsError(
            f"run {name!r} was taken down, and no folder here has its model with the file {NOTE}: "
            "move that back or link to it, or remove --continue to start anew"
        )
    if model is None:
        warn(f"run {name!r} has no model yet, so it starts from the beginning")
    return model


def _fetched_run_file(name: str) -> Path | None:
    """The copy that `atoll down` has saved last."""
    outputs = takewhile(Path.exists, numbered_paths(f"{name}-output"))
    copies = [folder / run_file_name(name) for folder in outputs]
    return next((path for path in reversed(copies) if path.exists()), None)


def _down(launched: Launch) -> str:
    name, root = launched.name, launched.folder.root
    return f"atoll down {name}" + ("" if root == folder_named(name).root else f" --dir {root}")


def _next(launched: Launch) -> str:
    repeat = launched.request.repeat
    return f"{repeat} to see it again. To fetch the model and clean up: {_down(launched)}"


def _job_table(corrections: list[str]) -> dict[str, int | str]:
    table: dict[str, int | str] = {}
    for correction in corrections:
        key, _, value = (part.strip(' "') for part in correction.partition("="))
        if not value:
            raise SettingsError(f"--job {correction}: write KEY=VALUE, as in training=supervised")
        table[key] = int(value) if value.isdecimal() else value
    return table


def _run_file_text(
    tables: dict[str, Any], sites: list[str], gpus: str, run: str, folder: RunFolder
) -> str:
    """The run file that says the same as these options."""
    text = tomli_w.dumps({name: table for name, table in tables.items() if table})
    given = [(on, args.strip()) for on, _, args in (site.strip().partition(" ") for site in sites)]
    for on, _ in given:
        kind_of(on)  # a mistake in it would otherwise show as one in the site's name
    with closing(Places(run, folder)) as places:
        names = PlaceSurvey(places, folder).names_for(given)
    for name, (on, args) in zip(names, given, strict=True):
        table = {"name": name, "on": on, "args": args, "gpus": gpus}
        text += f"\n[[site]]\n{tomli_w.dumps({key: table[key] for key in table if table[key]})}"
    return text


def _folder_of(path: Path) -> RunFolder | None:
    """The run's folder, if this is the run file in it."""
    folder = RunFolder(path.parent)
    return folder if folder.invite.exists() and folder.run_file == path else None


def show_run(
    updates: Generator[Progress, None, None], as_json: bool, to_open: Launch | None = None
) -> None:
    """Show a run until it ends. Once `to_open` has a page, open that in a browser."""
    with _stopped_by_sigterm(), closing(updates), RunDisplay() as display:
        for progress in updates:
            if to_open is not None and to_open.dashboard:
                webbrowser.open(to_open.dashboard)
                to_open = None
            display.show(progress)
            if as_json:
                state = {"event": "progress", "phase": progress.phase, "share": progress.share}
                print_json({**state, "trained": progress.trained, "running": progress.running})
        display.show(progress)


@contextmanager
def _stopped_by_sigterm() -> Iterator[None]:
    """Make SIGTERM end this command cleanly, as Ctrl-C does. A second SIGTERM is ignored."""

    def stop(number: int, _: FrameType | None) -> NoReturn:
        signal.signal(number, signal.SIG_IGN)
        raise SystemExit(128 + number)

    before = signal.signal(signal.SIGTERM, stop)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
