"""Corrects the health that a run's syncer reports, using what the run's machines report.

`atoll up`, `watch` and `ls` show the result. There are two things that the syncer can't know:

* A missing site is already being restarted, so the user needn't act (`with_restarts_noted`).
* Its own last status is out of date, because it no longer answers (`with_unknown_health`).

In this module, `states` maps the name of each part (the syncer or a site) to its state, and only
has the parts whose machines have answered. `repeat` is the phrase that tells the user how to run
`atoll up` again.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping

from atoll.common.observe.account import account_in
from atoll.common.observe.status import HealthStatus, Status, worded_for
from atoll.core.explain import Audience
from atoll.core.wording import enumerated, printable
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.node.part import NOT_THERE, PartState
from atoll.launcher.node.state import BestCheckpoint, LastHeard

REPEAT = "repeat this command"
"""The default phrase with which `atoll up` tells the user to run it again."""
UNKNOWN = "unknown"
"""The health of a run whose syncer doesn't answer."""
STARTING_STAGES = ("setting_up", "starting", "restarting")
STALE_S = 5.0
"""A status is out of date once the syncer hasn't answered for this long."""


def last_heard(states: Mapping[str, PartState]) -> LastHeard:
    """The most recent information about the run that any site has received from the syncer."""
    heard = [state.node.heard for state in states.values()]
    return max(heard, key=lambda each: each.account.at, default=LastHeard())


def best_checkpoint(states: Mapping[str, PartState]) -> tuple[str, str] | None:
    """The site and the path of the best checkpoint of all sites, if the trainer tracks one."""
    found: dict[BestCheckpoint, str] = {
        state.node.best: name for name, state in states.items() if state.node.best
    }
    return (found[min(found)], printable(min(found).path)) if found else None


def format_time(at: float) -> str:
    """Format a Unix time as in "05 Jan 14:30". It has the date because a run may last a week."""
    return time.strftime("%d %b %H:%M", time.localtime(at))


def with_restarts_noted(status: Status, states: Mapping[str, PartState], repeat: str) -> Status:
    """Return a current status with its advice worded for users of `atoll up`.

    If the only problem is missing sites that are all queued or starting, the advice is replaced by
    the result of `why_waiting`.
    """
    if "health" not in status:
        return status
    status = worded_for(status, Audience("up", repeat, run=status.get("run", "RUN")))
    missing, why = status.get("missing", []), status["health"]["why"]
    is_only_problem = {*status.get("troubles", ())} <= {*missing} and not status.get("trouble")
    if missing and is_only_problem and all(_is_starting(states.get(name)) for name in missing):
        why = why_waiting(missing, states)
    return status | {"health": status["health"] | {"why": why}}


def why_waiting(names: Collection[str], states: Mapping[str, PartState]) -> str:
    """Describe sites that are starting: with their latest error, if they have crashed."""
    errors = {name: states[name].node.last_error for name in sorted(names) if name in states}
    lines = [
        f"{name} has crashed, and is restarting: {printable(error)}"
        for name, error in errors.items()
        if error
    ]
    if others := [name for name in sorted(names) if not errors.get(name)]:
        lines.append(f"waiting for {enumerated(others)} to start")
    return "\n".join(lines)


def _is_starting(state: PartState | None) -> bool:
    """Whether a part is queued, setting up or (re)starting, so that it needs no help."""
    if state is None or not state.is_active:
        return False
    return state.phase == "waiting" or state.node.stage in STARTING_STAGES


def with_unknown_health(
    status: Status, states: Mapping[str, PartState], syncer_place: str, repeat: str
) -> Status:
    """Return the last status of a syncer that no longer answers, with its health set to "unknown".

    The new health says when the run was last heard from, and what the user can do.
    """
    from_status = LastHeard(
        status.get("health", {}).get("progress", 0.0), account=account_in(status)
    )
    # The sites may have heard from the syncer more recently than this machine.
    heard = max(from_status, last_heard(states), key=lambda each: each.account.at)
    since = f" since {format_time(heard.account.at)}" if heard.account.at else ""
    why = f"no news of the run{since}. {_what_to_do(states, syncer_place, repeat)}"
    return status | {"health": HealthStatus(state=UNKNOWN, why=why, progress=heard.progress)}


def _what_to_do(states: Mapping[str, PartState], place: str, repeat: str) -> str:
    """Advice for the user when the syncer at `place` doesn't answer."""
    syncer, if_gone = states.get(SYNCER), f"If {place} is gone for good, leave it out and {repeat}"
    if standbys := [name for name, state in states.items() if state.is_standby]:
        return f"The standby syncer at {' or '.join(standbys)} takes over after a minute of silence"
    if syncer is None and not states:
        return (
            "No machine of the run answers. If your own computer is offline, the run continues. "
            f"If the machines are off, {repeat} once they are back. {if_gone}"
        )
    if syncer is None:
        return f"The syncer's machine doesn't answer. {if_gone}: the run continues at the others"
    if syncer == NOT_THERE:
        return f"{place} has no syncer. If `atoll up` is still setting up, wait. If not, {repeat}"
    if _is_starting(syncer):
        return "The syncer is restarting"
    if syncer.is_active:
        return "The syncer is running, and this machine is trying to reach it"
    return f"The syncer has stopped: {repeat} to continue, or end the run with `atoll down`"
