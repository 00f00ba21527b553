"""Step 2 of `atoll up`: decide whether to continue an earlier run with this name, or to start over.

The *experiment* is a run's commands, code and configs. A change to it is never applied or ignored
without asking.

    the earlier run     no option           --continue                  --new
    is unchanged        resume it           resume it                   take it down, start over
    has changed         ask the user        resume it with the changes  take it down, start over
    was taken down      start over          start from its saved model  start over

To *take down* a run is to do what `atoll down` does: end it, *fetch* (download) its model, and
delete it.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from enum import Enum, auto
from pathlib import Path

import msgspec
import typer

from atoll.cli.down import take_down
from atoll.cli.output import can_prompt, warn
from atoll.cli.up_run_file import RunSource
from atoll.core.settings import SettingsError
from atoll.launcher.config.launch_record import Experiment
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SitesFile
from atoll.launcher.down_model import ExportOptions
from atoll.launcher.earlier_model import NOTE_FILE, last_fetched, record_new_start
from atoll.launcher.experiment import experiment_of
from atoll.launcher.found_run import found_run
from atoll.launcher.health import REPEAT
from atoll.launcher.placement import PlaceSurvey
from atoll.launcher.places import Places
from atoll.launcher.request import LaunchRequest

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


def choice_in_options(*, continues: bool, is_new: bool) -> EarlierRunChoice:
    """The choice that the options --continue and --new express."""
    if continues and is_new:
        raise SettingsError("pass either --continue or --new")
    if continues:
        return EarlierRunChoice.CONTINUE
    return EarlierRunChoice.NEW if is_new else EarlierRunChoice.UNSTATED


def continue_or_start(source: RunSource, stated: EarlierRunChoice, as_json: bool) -> LaunchRequest:
    """Deal with an earlier run that has this name, and return what to launch.

    `stated` is the choice on the command line. To start over, the earlier run is taken down here.
    """
    file, folder = source.file, source.folder
    choice, experiment = _choose(source, stated)
    has_earlier_run = folder.invite.exists()  # a run gets its invite when it is created
    if choice is EarlierRunChoice.NEW and has_earlier_run:
        _take_down_earlier(file, folder, as_json)

    request = LaunchRequest(
        file,
        folder,
        source.text,
        experiment=experiment,
        repeat=_how_to_repeat(stated),
    )
    # Look again, as the run may just have been taken down. Its IDs count here, not its invite: a
    # run that is being rescued after losing its log has earlier IDs, but may have no invite yet.
    has_run_to_resume = bool(folder.run_ids)
    if has_run_to_resume:
        return replace(request, continues=choice is EarlierRunChoice.CONTINUE)
    if choice is EarlierRunChoice.CONTINUE:
        # `atoll down` has deleted the run, so a new run starts from the model that it fetched.
        return replace(request, earlier_model=_fetched_model(file.name))
    record_new_start(file.name)  # so that a later --continue doesn't pick up an older run's model
    return request


def _choose(source: RunSource, stated: EarlierRunChoice) -> tuple[EarlierRunChoice, Experiment]:
    """The user's choice, and the experiment to launch.

    The choice is the one `stated` on the command line. If there is none, and the experiment has
    changed, the user is asked.
    """
    experiment = experiment_of(source.file, source.path, source.folder)
    earlier = source.folder.record.experiment
    if earlier is None or stated is not EarlierRunChoice.UNSTATED:
        return stated, experiment
    if changes := experiment.changes_since(earlier):
        return _ask_whether_to_continue(source.file.name, changes), experiment
    # Files may have been added to the working folder, which doesn't count as a change. Keep the
    # earlier list of files, because a different list would restart the sites.
    return stated, msgspec.structs.replace(experiment, files=earlier.files)


def _how_to_repeat(stated: EarlierRunChoice) -> str:
    """How messages tell the user to get back to this run: "repeat this command (without --new)"."""
    if stated is EarlierRunChoice.UNSTATED:
        return REPEAT
    return f"{REPEAT} (without {'--new' if stated is EarlierRunChoice.NEW else '--continue'})"


def _ask_whether_to_continue(name: str, changes: list[str]) -> EarlierRunChoice:
    """Ask whether to continue the run or to start over. Without a terminal, this raises."""
    listed = "; ".join(changes[:MAX_CHANGES_SHOWN])
    text = f"run {name!r} was started with another experiment: {listed}"
    if len(changes) > MAX_CHANGES_SHOWN:
        text += f"; and {len(changes) - MAX_CHANGES_SHOWN} more"
    if not can_prompt():
        raise SettingsError(
            f"{text}. Add --continue to keep training its model with these changes, or --new to "
            "fetch its model and start a new run"
        )
    warn(text)
    question = "[c]ontinue its model with these changes, or download it and start a [n]ew run?"
    answer = ""
    while answer not in ("c", "n"):
        answer = typer.prompt(question, err=True).lower()[:1]
    return EarlierRunChoice.CONTINUE if answer == "c" else EarlierRunChoice.NEW


def _take_down_earlier(file: SitesFile, folder: RunFolder, as_json: bool) -> None:
    """Do what `atoll down` does to the run in `folder`: end it, fetch its model, and delete it."""
    earlier_name = invite_at(folder.invite).run
    if earlier_name != file.name:
        raise SettingsError(f"{folder.root} belongs to run {earlier_name!r}: use another --dir")
    # The earlier run may have used a machine that is gone. Unless the new run needs that machine
    # too, record it as "left off" (dropped from the run), so that `take_down` doesn't fail on it.
    with closing(Places(file.name, folder)) as places:
        survey = PlaceSurvey(places, folder)
        earlier_places = (place for _part_name, place in survey.recorded)
        survey.poll_once(earlier_places)
        survey.record_gone_as_left_off(file)
    with found_run(file.name, folder, named_places=[], store="") as found:
        take_down(found, ExportOptions(), discards=False, as_json=as_json)


def _fetched_model(name: str) -> Path | None:
    """The model that `atoll down` fetched from this run; None if the run never had a model."""
    model = last_fetched(name)
    # A fetched model is recognized by `NOTE_FILE` in its folder. If there is none, but `atoll down`
    # has left folders here, the model was probably moved, or that file was deleted.
    if model is None and any(Path(f"{name}-{what}").exists() for what in ("model", "output")):
        raise SettingsError(
            f"run {name!r} was taken down, and no folder here has its model with the file "
            f"{NOTE_FILE}: move that back or link to it, or remove --continue to start over"
        )
    if model is None:
        warn(f"run {name!r} has no model yet, so it starts from the beginning")
    return model
