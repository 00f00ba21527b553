"""Step 3 of `atoll up`: launch the run, show it, and print the result and the next command.

A `Launch` (`launcher/up.py`) starts and polls the run's *parts*: its syncer and its sites. Its
`core` holds what is known about them. When the display stops, the run is in one of these states:

    suspended   it has stopped early, but can be continued
    ended       it is complete or incomplete, and `atoll down` can fetch its model
    up          it is still going, as after --detach
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import typer

from atoll.cli.display import show_run
from atoll.cli.down import warn
from atoll.cli.headline import headline, summary_lines
from atoll.cli.output import print_json
from atoll.cli.up_earlier_run import confirm_rescue
from atoll.common.observe.status import is_at_rest, outcome_in
from atoll.core import problems
from atoll.core.explain import Audience, explain
from atoll.core.states import Outcome
from atoll.launcher.config.lookup import folder_named
from atoll.launcher.config.sites import HERE
from atoll.launcher.core import EXIT_CODES
from atoll.launcher.health import REPEAT, best_checkpoint
from atoll.launcher.request import LaunchRequest
from atoll.launcher.rescue import LogLostError
from atoll.launcher.up import Launch


def launch_and_show(request: LaunchRequest, as_json: bool, opens_dashboard: bool) -> None:
    """Launch the run, show it, and print the result. A run's outcome sets the exit code."""
    launched = Launch(request)
    try:
        _show_until_interrupted(launched, as_json, opens_dashboard)
    except LogLostError as error:  # the syncer's saved state is gone, but a site may have the model
        confirm_rescue(error)
        launched = Launch(replace(launched.request, may_lose_log=True))
        _show_until_interrupted(launched, as_json, opens_dashboard)
    known = launched.known
    outcome = launched.core.outcome or outcome_in(known.status)
    _print_result(launched, outcome, as_json)
    if outcome or known.has_ended:
        raise typer.Exit(EXIT_CODES[outcome])


def _show_until_interrupted(launched: Launch, as_json: bool, opens_dashboard: bool) -> None:
    """Show the run. On Ctrl-C, say what is still running and what to do next."""
    try:
        show_run(launched.run(), as_json, launched if opens_dashboard else None)
    except KeyboardInterrupt:
        name, known = launched.name, launched.known
        if known.has_ended:
            warn(f"run {name!r} is over. To fetch its model: {_down_command(launched)}")
        elif launched.core.stage == "syncer":  # the syncer is still starting
            warn(f"run {name!r} isn't up yet, and nothing is lost: {REPEAT} to continue")
        else:
            what = "goes on at the other sites" if known.has_remote_parts else "is stopped"
            warn(f"run {name!r} {what}; {_next_steps(launched)}")
        local_states = launched.places[HERE].states()
        _warn_of_unfinished_commands(
            site for site, state in local_states.items() if state.is_cut_off
        )
        raise


def _print_result(launched: Launch, outcome: Outcome | None, as_json: bool) -> None:
    if as_json:
        print_json(
            {
                "command": "up",
                "run": launched.name,
                "over": launched.known.has_ended,
                "outcome": outcome,
                "parts": {name: state.phase for name, state in launched.known.states.items()},
                "cost": launched.progress.status.get("cost", 0.0),
                "was_over": launched.was_over,
            }
        )
    elif outcome == "suspended":
        _print_suspended(launched)
    elif launched.known.has_ended:
        _print_ended(launched, outcome)
    else:
        print(f"run {launched.name!r} is up; {_next_steps(launched)}")


def _print_suspended(launched: Launch) -> None:
    """Say why the run is suspended: it has stopped early, but can be continued."""
    name, status = launched.name, launched.progress.status
    if is_at_rest(status):
        why = headline(status)
    else:  # the syncer's last status doesn't say that the run is suspended
        problem = problems.RunSuspended(f"no site is left. See `atoll logs {name} SITE`")
        why = f"is suspended: {explain(problem, Audience('up', launched.request.repeat))}"
    print(f"run {name!r} {why}")
    for line in summary_lines(status):
        print(line)
    print(f"to end it with its current model: {_down_command(launched)}")
    places = dict.fromkeys(part.table.on for part in launched.known.parts.values())
    # Rented machines cost money even while nothing runs on them.
    rented = [place for place in places if place != HERE and launched.places[place].is_always_paid]
    if rented:
        print(f"Atoll can't switch off {', '.join(rented)}, so they may still cost money")


def _print_ended(launched: Launch, outcome: Outcome | None) -> None:
    """Summarize a run that has ended. `outcome` is None if its last status can't be read."""
    status = launched.progress.status
    unknown = "is over, but its last status can't be read, so it may be incomplete"
    print(f"run {launched.name!r} {headline(status) if outcome else unknown}")
    where_best_is = ""
    if best := best_checkpoint(launched.known.states):
        site_name, path = best
        where_best_is = f"{path} at {site_name}"
    for line in summary_lines(status, where_best_is):
        print(line)
    # A site is "cut off" if its command has trained, but didn't finish. It is "sent home" if it has
    # exited because the syncer told it to.
    _warn_of_unfinished_commands(
        name
        for name, site in launched.known.sites.items()
        if site.is_cut_off and (launched.was_over or site.node.is_sent_home)
    )
    if launched.was_over:
        print(
            "it was already over, so nothing was trained. To train again, as after an "
            "edit, add --new. With a larger length, --continue keeps training its model"
        )
    print(f"next: {_down_command(launched)}")


def _warn_of_unfinished_commands(sites: Iterable[str]) -> None:
    """Warn that the training command crashed or was stopped at these sites, if there are any."""
    names = ", ".join(sites)
    if names:
        warn(
            f"the command didn't finish at {names}, so what it saves at its end may be missing "
            "or incomplete. The run's model isn't affected"
        )


def _down_command(launched: Launch) -> str:
    """The `atoll down` command for this run, with --dir if its folder isn't the default one."""
    name, root = launched.name, launched.folder.root
    return f"atoll down {name}" + ("" if root == folder_named(name).root else f" --dir {root}")


def _next_steps(launched: Launch) -> str:
    how_to_repeat, down = launched.request.repeat, _down_command(launched)
    return f"{how_to_repeat} to see it again. To fetch the model and clean up: {down}"
