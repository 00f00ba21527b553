"""Step 3 of `atoll up`: launch the run, and show it until it ends or the user leaves.

A `Launch` (`launcher/up.py`) starts and polls the run's *parts*: its syncer and its sites. Its
`known` holds their last known states, and its `core` makes the decisions. Afterwards, `_result_of`
collects the facts that `up_result.py` prints.

A *place* is a machine or cluster on which parts run. A site `is_cut_off` if its training command
has taken steps, and then crashed or was stopped before it finished.
"""

from __future__ import annotations

from dataclasses import replace

import typer

from atoll.cli.display import show_run
from atoll.cli.output import can_prompt, warn
from atoll.cli.up_result import NextCommands, UpResult, print_result, warn_of_unfinished_commands
from atoll.common.observe.status import outcome_in
from atoll.core.settings import SettingsError
from atoll.launcher.config.lookup import folder_named
from atoll.launcher.config.sites import HERE
from atoll.launcher.core import EXIT_CODES
from atoll.launcher.health import REPEAT, best_checkpoint
from atoll.launcher.request import LaunchRequest
from atoll.launcher.rescue import LogLostError
from atoll.launcher.up import Launch


def launch_and_show(request: LaunchRequest, as_json: bool, opens_dashboard: bool) -> None:
    """Launch the run, show it, and print the result. A run's outcome sets the exit code."""
    launch = Launch(request)
    try:
        _show(launch, as_json, opens_dashboard)
    except LogLostError as error:  # the syncer's saved state is gone, but a site may have the model
        _confirm_rescue(error)
        launch = Launch(replace(launch.request, may_lose_log=True))
        _show(launch, as_json, opens_dashboard)
    result = _result_of(launch)
    print_result(result, as_json)
    if not result.is_still_going:
        raise typer.Exit(EXIT_CODES[result.outcome])


def _show(launch: Launch, as_json: bool, opens_dashboard: bool) -> None:
    """Start the run's parts, and display their progress."""
    try:
        show_run(launch.run(), as_json, to_open=launch if opens_dashboard else None)
    except KeyboardInterrupt:
        _explain_interruption(launch)
        raise


def _explain_interruption(launch: Launch) -> None:
    """After Ctrl-C, which stops the sites on this machine, say what is still running."""
    name, known, commands = launch.name, launch.known, _next_commands(launch)
    is_syncer_starting = launch.core.stage == "syncer"  # the sites are only started after it
    if known.has_ended:
        warn(f"run {name!r} is over. To download its model: {commands.down}")
    elif is_syncer_starting:
        warn(f"run {name!r} isn't up yet, and nothing is lost: {REPEAT} to continue")
    else:
        what = "continues at the other sites" if known.has_remote_parts else "is stopped"
        warn(f"run {name!r} {what}; {commands.advice()}")
    local_states = launch.places[HERE].states()
    warn_of_unfinished_commands([site for site, state in local_states.items() if state.is_cut_off])


def _confirm_rescue(error: LogLostError) -> None:
    """Raise unless the user agrees to continue from a site's copy of the model.

    That gives up the run's log (the syncer's saved state), whose machine may only be rebooting.
    """
    if can_prompt() and typer.confirm(f"{error}. Go on?", err=True):
        return
    raise SettingsError(
        f"{error}. To do so, add --rescue. If you can bring the syncer's machine "
        "or disk back, do that instead"
    ) from error


def _result_of(launch: Launch) -> UpResult:
    known = launch.known
    return UpResult(
        name=launch.name,
        # The launcher has its own verdict: a run that has lost all its sites counts as suspended.
        outcome=launch.core.outcome or outcome_in(known.status),
        has_ended=known.has_ended,
        had_ended_before=launch.was_over,
        status=launch.progress.status,  # the syncer's status, as it was last displayed
        phases={name: state.phase for name, state in known.states.items()},
        best_checkpoint=_where_best_checkpoint_is(launch),
        unfinished_sites=_unfinished_sites(launch),
        rented_places=_rented_places(launch),
        commands=_next_commands(launch),
    )


def _where_best_checkpoint_is(launch: Launch) -> str:
    best = best_checkpoint(launch.known.states)
    if best is None:
        return ""
    site, path = best
    return f"{path} at {site}"


def _unfinished_sites(launch: Launch) -> list[str]:
    """The sites that were cut off, and that the user hasn't been told about.

    A site that failed while `atoll up` was watching has been reported already.
    """
    had_ended_before_up = launch.was_over  # then `atoll up` hasn't watched any site
    unreported = []
    for name, state in launch.known.sites.items():
        was_told_to_exit = state.node.is_sent_home  # by the syncer, which isn't a failure
        if state.is_cut_off and (had_ended_before_up or was_told_to_exit):
            unreported.append(name)
    return unreported


def _rented_places(launch: Launch) -> list[str]:
    """The run's places that cost money even while nothing runs on them."""
    places = dict.fromkeys(part.table.on for part in launch.known.parts.values())
    return [place for place in places if place != HERE and launch.places[place].is_always_paid]


def _next_commands(launch: Launch) -> NextCommands:
    name, root = launch.name, launch.folder.root
    default_root = folder_named(name).root
    dir_option = "" if root == default_root else f" --dir {root}"
    return NextCommands(repeat=launch.request.repeat, down=f"atoll down {name}{dir_option}")
