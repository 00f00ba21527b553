"""`atoll up`: start a whole run, and show it until it ends.

A run has one *syncer* (its coordinator) and several *sites* (machines or clusters that train). A
*place* says where one of them runs, such as `here` or `ssh://me@box`. The launcher
(`launcher/up.py`) does the work. This module is its user interface, and has three steps:

1. Get the *run file*, the TOML file that describes the run. Options and a training command are
   first turned into a run file, so both ways of calling the command take the same path.
2. If the run already exists, decide whether to continue it or to start over. A change to the
   *experiment* (the commands, code and configs) is never applied or ignored without asking.
3. Launch the run, show its progress, and print the result with the command to run next.
"""

from __future__ import annotations

import re
import shlex
import signal
import sys
import tomllib
import webbrowser
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from enum import Enum, auto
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
from atoll.launcher.experiment import Experiment, experiment_of, saved_experiment
from atoll.launcher.found_run import found_run
from atoll.launcher.health import REPEAT, best_checkpoint
from atoll.launcher.outputs import numbered_paths
from atoll.launcher.placement import PlaceSurvey
from atoll.launcher.places import Places
from atoll.launcher.progress import Progress
from atoll.launcher.request import LaunchRequest
from atoll.launcher.rescue import LogLostError
from atoll.launcher.site_names import names_for
from atoll.launcher.up import Launch

MAX_CHANGES_SHOWN = 5
"""If the experiment has changed, the question to the user lists at most this many changes."""


class EarlierRunChoice(Enum):
    """What the user wants to do with an earlier run that has the same name."""

    UNSTATED = auto()
    """Neither option was passed. An unchanged run is resumed, and a missing one is created."""
    CONTINUE = auto()
    """--continue: keep training its model, even with a changed experiment or after `atoll down`."""
    NEW = auto()
    """--new: take it down, and start over."""


@dataclass(frozen=True)
class RunSource:
    """A run file, and the folder of the run that it describes."""

    file: SitesFile
    """The parsed run file."""
    text: str
    path: Path | None
    """Where the run file is; None if it was generated from the command's options."""
    folder: RunFolder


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
            "ray://HEAD or sky://CLOUD. Repeat it for each site. Arguments after the place are "
            "added to that site's command, such as a smaller batch size: --site 'PLACE ARGS'.",
        ),
    ] = None,
    name: Annotated[str, typer.Option(help="The run's name. Default: this folder's name.")] = "",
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
            help="`own` if each site has its own data, so that their epochs add up. `iid` and "
            "`non-iid` also say whether that data has one distribution or several. `same` if all "
            "sites have the same dataset.",
        ),
    ] = "",
    allow_duplicate_work: Annotated[
        bool,
        typer.Option(
            "--allow-duplicate-work",
            help="Continue even if no time is saved, or if two sites train on the same batches.",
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
        typer.Option("--secret", metavar="NAME", help="Forward this environment variable."),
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
            help="Keep training the run's model: after an edit or `down`, or from a site's copy.",
        ),
    ] = False,
    is_new: Annotated[
        bool, typer.Option("--new", help="Take the run down, as `atoll down` does, and start over.")
    ] = False,
    reinvited: Annotated[
        list[str] | None,
        typer.Option("--reinvite", metavar="SITE", help="Invite a revoked site again."),
    ] = None,
    as_json: JsonLines = False,
    opens: OpensDashboard = False,
) -> None:
    """Start a whole run: here, over SSH, on Slurm, Kubernetes or Ray, or in clouds.

    For example:
    `atoll up --site ssh://me@box --site slurm://me@login/gpu -- trl sft --config sft.yaml`

    This checks every site, copies the working folder, runs the setup, starts the syncer and the
    sites, and shows the run. Repeating the command only starts what is missing, and removes the
    sites that you have left out. If the syncer's machine is gone, leave it out too: the run
    continues at the other sites. If the command, the code or a config has changed, you choose
    between --continue and --new.

    Ctrl-C stops the sites on this machine. All others keep training, and recover from failures
    automatically. `atoll down` downloads the model, and the files that the sites have written.
    After that, --continue resumes from the downloaded model.

    Exit codes: 0 the run is complete, or --detach has started it; 3 it is suspended, and repeating
    the command continues it; 4 it has ended, but is incomplete; 1 and 2 errors.
    """
    option = _choice_in_options(continues=continues, is_new=is_new)
    run_options = {"data": data, "allow_duplicate_work": allow_duplicate_work}
    launch_options: dict[str, Any] = {
        "setup": setup,
        "secrets": secrets,
        "image": image,
        "at": at,
        "wait_for_optimizer": wait_for_optimizer,
    }
    if sites and words:  # `words` is the training command
        name = name or _default_name()
        tables = {
            "run": {"run": name, "budget_steps": steps} | _without_unset(run_options),
            "job": _job_table(corrections or []),
            "launch": _without_unset(launch_options | {"command": shlex.join(words)}),
        }
        folder = RunFolder(directory) if directory else folder_named(name)
        text = _run_file_text(tables, sites, gpus, name, folder)
        source = RunSource(file=sites_in(tomllib.loads(text)), text=text, path=None, folder=folder)
    elif sites or not words or len(words) > 1:
        raise SettingsError(
            "pass a run file, or sites and a command: atoll up --site here -- python train.py"
        )
    elif any([name, steps, corrections, gpus, *run_options.values(), *launch_options.values()]):
        raise SettingsError("with a run file, the run's settings belong in it: remove the options")
    else:  # the only word names a run file, or an existing run
        source = _read_run_file(words[0], directory, continues)

    if only_print:
        rendered = LaunchRequest(source.file, source.folder).render()
        if sites:
            print(f"# ======== the run file\n{source.text}")
        print(rendered)
        return
    request = _continue_or_start(source, option, as_json)
    _launch(replace(request, detaches=detach, reinvited=reinvited or ()), as_json, opens)


# ---------------------------------------------------------------- 1. the run file


def _default_name() -> str:
    """The working folder's name, without the characters that a run's name can't have."""
    return re.sub(r"[^\w.-]+", "-", Path.cwd().name, flags=re.ASCII).strip("._-")


def _without_unset(options: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in options.items() if value}


def _job_table(corrections: list[str]) -> dict[str, int | str]:
    """The run file's [job] table, from the `--job KEY=VALUE` options."""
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
    """A run file with these TOML tables, and a [[site]] table for each `--site 'PLACE ARGS'`."""
    text = tomli_w.dumps(_without_unset(tables))
    split_sites = (site.strip().partition(" ") for site in sites)
    places_and_args = [(place, args.strip()) for place, _, args in split_sites]
    for place, _ in places_and_args:
        kind_of(place)  # raises for a misspelled place, before a site's name is derived from it
    with closing(Places(run, folder)) as places:
        names = names_for(PlaceSurvey(places, folder), places_and_args)
    for name, (place, args) in zip(names, places_and_args, strict=True):
        table = _without_unset({"name": name, "on": place, "args": args, "gpus": gpus})
        text += f"\n[[site]]\n{tomli_w.dumps(table)}"
    return text


def _read_run_file(run: str, directory: Path | None, continues: bool) -> RunSource:
    """Find and read the run file. `run` is the file's path, or the run's name or folder."""
    path = file_of_run(run, directory)
    if path is None and continues:
        path = _fetched_run_file(run)
    path = path or Path(run)  # if there is no such file, reading it raises the error
    file, text = read_sites(path, path.stem), path.read_text(encoding="utf-8")
    folder = RunFolder(directory) if directory else _folder_of(path) or folder_named(file.name)
    return RunSource(file, text, path, folder)


def _fetched_run_file(name: str) -> Path | None:
    """The newest copy of the run file that `atoll down` has saved in an output folder, if any."""
    outputs = takewhile(Path.exists, numbered_paths(f"{name}-output"))
    copies = [folder / run_file_name(name) for folder in outputs]
    return next((path for path in reversed(copies) if path.exists()), None)


def _folder_of(path: Path) -> RunFolder | None:
    """The run's folder, if `path` is the run file inside it."""
    folder = RunFolder(path.parent)
    return folder if folder.invite.exists() and folder.run_file == path else None


# ---------------------------------------------------------------- 2. continue, or start over


def _choice_in_options(*, continues: bool, is_new: bool) -> EarlierRunChoice:
    """The choice that the options --continue and --new express."""
    if continues and is_new:
        raise SettingsError("pass either --continue or --new")
    if continues:
        return EarlierRunChoice.CONTINUE
    return EarlierRunChoice.NEW if is_new else EarlierRunChoice.UNSTATED


def _continue_or_start(source: RunSource, option: EarlierRunChoice, as_json: bool) -> LaunchRequest:
    """Deal with an earlier run that has this name, and return what to launch.

    `option` is what the command line says. To start over, the earlier run is taken down here.
    """
    file, folder = source.file, source.folder
    choice, experiment = _choose(source, option)
    if choice is EarlierRunChoice.NEW and folder.invite.exists():
        _take_down_earlier(file, folder, as_json)

    request = LaunchRequest(
        file,
        folder,
        source.text,
        experiment=experiment,
        # Only the option agrees in advance to give up a lost syncer's state (`_confirm_rescue`).
        # An answer to the question about a changed experiment doesn't.
        may_lose_log=option is EarlierRunChoice.CONTINUE,
        repeat=_how_to_repeat(option),
    )
    run_exists = bool(folder.run_ids)
    if run_exists:
        return replace(request, continues=choice is EarlierRunChoice.CONTINUE)
    if choice is EarlierRunChoice.CONTINUE:
        # `atoll down` has deleted the run, so a new run starts from the model that it fetched.
        return replace(request, earlier_model=_fetched_model(file.name))
    record_new_start(file.name)  # so that a later --continue doesn't pick up an older run's model
    return request


def _choose(source: RunSource, option: EarlierRunChoice) -> tuple[EarlierRunChoice, Experiment]:
    """The user's choice, and the experiment to launch.

    The choice is `option`, unless the experiment has changed and the command line doesn't say what
    to do about that. Then the user is asked.
    """
    experiment = experiment_of(source.file, source.path, source.folder)
    earlier = saved_experiment(source.folder)
    if earlier is None or option is not EarlierRunChoice.UNSTATED:
        return option, experiment
    if changes := experiment.changes_since(earlier):
        return _ask_whether_to_continue(source.file.name, changes), experiment
    # Files may have been added to the working folder, which doesn't count as a change. Keep the
    # earlier list of files, because a different list would restart the sites.
    return option, msgspec.structs.replace(experiment, files=earlier.files)


def _how_to_repeat(option: EarlierRunChoice) -> str:
    """The phrase with which messages tell the user how to get back to this run as it is."""
    if option is EarlierRunChoice.UNSTATED:
        return REPEAT
    return f"{REPEAT} (without {'--new' if option is EarlierRunChoice.NEW else '--continue'})"


def _ask_whether_to_continue(name: str, changes: list[str]) -> EarlierRunChoice:
    """Ask whether to continue the run or to start over. Without a terminal, this raises."""
    listed = "; ".join(changes[:MAX_CHANGES_SHOWN])
    text = f"run {name!r} was started with another experiment: {listed}"
    if len(changes) > MAX_CHANGES_SHOWN:
        text += f"; and {len(changes) - MAX_CHANGES_SHOWN} more"
    if not _can_ask():
        raise SettingsError(
            f"{text}. Add --continue to keep training its model with these changes, or --new to "
            "fetch its model and start a new run"
        )
    print(text, file=sys.stderr)
    question = "[c]ontinue its model with these changes, or fetch it and start a [n]ew run?"
    answer = ""
    while answer not in ("c", "n"):
        answer = typer.prompt(question, err=True).lower()[:1]
    return EarlierRunChoice.CONTINUE if answer == "c" else EarlierRunChoice.NEW


def _can_ask() -> bool:
    return sys.stdin.isatty() and sys.stderr.isatty()


def _take_down_earlier(file: SitesFile, folder: RunFolder, as_json: bool) -> None:
    """Do what `atoll down` does to the run in `folder`: end it, fetch its model, and delete it."""
    other = invite_at(folder.invite).run
    if other != file.name:
        raise SettingsError(f"{folder.root} belongs to run {other!r}: use another --dir")
    # The earlier run may have used a machine that is gone. Unless the new run needs that machine
    # too, record it as abandoned, so that taking the earlier run down doesn't fail on it.
    with closing(Places(file.name, folder)) as places:
        survey = PlaceSurvey(places, folder)
        survey.poll_once(place for _, place in survey.recorded)
        survey.record_gone_as_left_off(file)
    with found_run(file.name, folder, known=[], store="") as found:
        take_down(found, ExportOptions(), discards=False, as_json=as_json)


def _fetched_model(name: str) -> Path | None:
    """The model that `atoll down` fetched from this run; None if the run never had a model."""
    model = last_fetched(name)
    if model is None and any(Path(f"{name}-{what}").exists() for what in ("model", "output")):
        raise SettingsError(
            f"run {name!r} was taken down, and no folder here has its model with the file {NOTE}: "
            "move that back or link to it, or remove --continue to start over"
        )
    if model is None:
        warn(f"run {name!r} has no model yet, so it starts from the beginning")
    return model


# ---------------------------------------------------------------- 3. launch, and show the run


def _launch(request: LaunchRequest, as_json: bool, opens: bool) -> None:
    """Launch the run, show it, and print the result. A run's outcome sets the exit code."""
    launched = Launch(request)
    try:
        _show_until_interrupted(launched, as_json, opens)
    except LogLostError as error:  # the syncer's saved state is gone, but a site may have the model
        _confirm_rescue(error)
        launched = Launch(replace(launched.request, may_lose_log=True))
        _show_until_interrupted(launched, as_json, opens)
    core = launched.core
    outcome = core.outcome or outcome_in(core.status)
    _print_result(launched, outcome, as_json)
    if outcome or core.has_ended:
        raise typer.Exit(EXIT_CODES[outcome])


def _confirm_rescue(error: LogLostError) -> None:
    """Raise unless the user agrees to continue from a site's copy of the model.

    That gives up the run's log (the syncer's saved state), whose machine may only be rebooting.
    """
    if _can_ask() and typer.confirm(f"{error}. Go on?", err=True):
        return
    raise SettingsError(
        f"{error}. To do so, add --continue. If you can bring the syncer's machine "
        "or disk back, do that instead"
    ) from error


def _show_until_interrupted(launched: Launch, as_json: bool, opens: bool) -> None:
    """Show the run. On Ctrl-C, say what is still running and what to do next."""
    try:
        show_run(launched.run(), as_json, launched if opens else None)
    except KeyboardInterrupt:
        name, core = launched.name, launched.core
        if core.has_ended:
            warn(f"run {name!r} is over. To fetch its model: {_down_command(launched)}")
        elif core.stage == "syncer":  # the syncer is still starting
            warn(f"run {name!r} isn't up yet, and nothing is lost: {REPEAT} to continue")
        else:
            what = "goes on at the other sites" if core.has_remote_parts else "is stopped"
            warn(f"run {name!r} {what}; {_next_steps(launched)}")
        local_states = launched.places[HERE].states()
        _warn_of_cut_off(site for site, state in local_states.items() if state.is_cut_off)
        raise


def show_run(
    updates: Generator[Progress, None, None], as_json: bool, to_open: Launch | None = None
) -> None:
    """Show a run's updates until they end. `atoll demo` and `atoll chaos` use this too.

    If `to_open` is given, its dashboard is opened in a browser as soon as it is available.
    """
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


def _print_result(launched: Launch, outcome: Outcome | None, as_json: bool) -> None:
    if as_json:
        print_json(
            {
                "command": "up",
                "run": launched.name,
                "over": launched.core.has_ended,
                "outcome": outcome,
                "parts": {name: state.phase for name, state in launched.core.states.items()},
                "cost": launched.progress.status.get("cost", 0.0),
                "was_over": launched.was_over,
            }
        )
    elif outcome == "suspended":
        _print_suspended(launched)
    elif launched.core.has_ended:
        _print_ended(launched, outcome)
    else:
        print(f"run {launched.name!r} is up; {_next_steps(launched)}")


def _print_suspended(launched: Launch) -> None:
    """Say why the run is suspended: it has stopped early, but can be continued."""
    name, status = launched.name, launched.progress.status
    if is_at_rest(status):
        why = headline(status)
    else:
        problem = problems.RunSuspended(f"no site is left. See `atoll logs {name} SITE`")
        why = f"is suspended: {explain(problem, Audience('up', launched.request.repeat))}"
    print(f"run {name!r} {why}")
    for line in summary_lines(status):
        print(line)
    print(f"to end it with its current model: {_down_command(launched)}")
    places = dict.fromkeys(part.table.on for part in launched.core.parts.values())
    rented = [place for place in places if place != HERE and launched.places[place].is_always_paid]
    if rented:
        print(f"Atoll can't switch off {', '.join(rented)}, so they may still cost money")


def _print_ended(launched: Launch, outcome: Outcome | None) -> None:
    """Summarize a run that has ended. `outcome` is None if its last status can't be read."""
    status = launched.progress.status
    unknown = "is over, but its last status can't be read, so it may be incomplete"
    print(f"run {launched.name!r} {headline(status) if outcome else unknown}")
    where_best_is = ""
    if best := best_checkpoint(launched.core.states):
        site_name, path = best
        where_best_is = f"{path} at {site_name}"
    for line in summary_lines(status, where_best_is):
        print(line)
    _warn_of_cut_off(
        name
        for name, site in launched.core.sites.items()
        if site.is_cut_off and (launched.was_over or site.node.is_sent_home)
    )
    if launched.was_over:
        print(
            "it was already over, so nothing was trained. To train again, as after an "
            "edit, add --new. With a larger length, --continue keeps training its model"
        )
    print(f"next: {_down_command(launched)}")


def _warn_of_cut_off(sites: Iterable[str]) -> None:
    """Warn that the training command crashed or was stopped at these sites, if there are any."""
    names = ", ".join(sites)
    if names:
        warn(
            f"the command didn't finish at {names}, so what it saves at its end may be missing "
            "or incomplete. The run's model isn't affected"
        )


def _down_command(launched: Launch) -> str:
    name, root = launched.name, launched.folder.root
    return f"atoll down {name}" + ("" if root == folder_named(name).root else f" --dir {root}")


def _next_steps(launched: Launch) -> str:
    repeat, down = launched.request.repeat, _down_command(launched)
    return f"{repeat} to see it again. To fetch the model and clean up: {down}"
