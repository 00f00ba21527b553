"""Corrects a run's health by what its places say. `up`, `watch` and `ls` all show the result.

The syncer can't know that its status has grown old, or that a site's supervisor is already starting
a missing site again. `states` always has the parts whose places have answered, and no others.
"""

from __future__ import annotations

import time
from collections.abc import Mapping

from atoll.common.observe.account import account_in
from atoll.common.observe.status import HealthStatus, Status, worded_for
from atoll.core.explain import Audience
from atoll.core.wording import enumerated
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.engines.calls import printable
from atoll.launcher.node.part import PartState
from atoll.launcher.node.state import BestCheckpoint, LastHeard

REPEAT = "repeat this command"
"""How `atoll up` tells its user to run it again."""
UNKNOWN = "unknown"
STARTING = ("setting_up", "starting", "restarting")
STALE_S = 5.0
"""A status is old once the syncer has been silent for this long."""


def last_heard(states: Mapping[str, PartState]) -> LastHeard:
    """The newest that any site knows of the run."""
    heard = [state.node.heard for state in states.values()]
    return max(heard, key=lambda each: each.account.at, default=LastHeard())


def best_checkpoint(states: Mapping[str, PartState]) -> tuple[str, str] | None:
    """The site and the path of the best checkpoint, if the trainer keeps one."""
    found: dict[BestCheckpoint, str] = {
        state.node.best: name for name, state in states.items() if state.node.best
    }
    return (found[min(found)], printable(min(found).path)) if found else None


def format_time(at: float) -> str:
    """A time of day, for a run that may last a week."""
    return time.strftime("%d %b %H:%M", time.localtime(at))


def with_restarts_noted(status: Status, states: Mapping[str, PartState], repeat: str) -> Status:
    """A current status, whose advice is only for what won't mend itself."""
    if "health" not in status:
        return status
    status = worded_for(status, Audience("up", repeat))
    missing, why = status.get("missing", []), status["health"]["why"]
    is_all = bool(missing) and {*status.get("troubles", ())} <= {*missing}
    if (
        is_all
        and not status.get("trouble")
        and all(_is_coming(states.get(name)) for name in missing)
    ):
        why = f"waiting for {enumerated(sorted(missing))} to start"
    return status | {"health": status["health"] | {"why": why}}


def _is_coming(state: PartState | None) -> bool:
    if state is None or not state.is_active:
        return False
    return state.phase == "waiting" or state.node.stage in STARTING


def with_unknown_health(
    status: Status, states: Mapping[str, PartState], syncer_on: str, repeat: str
) -> Status:
    """The last status of a run whose syncer is silent: since when, and what to do."""
    own = LastHeard(status.get("health", {}).get("progress", 0.0), account=account_in(status))
    heard = max(own, last_heard(states), key=lambda each: each.account.at)
    since = f" since {format_time(heard.account.at)}" if heard.account.at else ""
    why = f"no news of the run{since}. {_what_to_do(states, syncer_on, repeat)}"
    return status | {"health": HealthStatus(state=UNKNOWN, why=why, progress=heard.progress)}


def _what_to_do(states: Mapping[str, PartState], on: str, repeat: str) -> str:
    syncer, if_gone = states.get(SYNCER), f"If {on} is gone for good, leave it out and {repeat}"
    if syncer is None and not states:
        return f"No machine of the run answers. If this one is offline, the run goes on. {if_gone}"
    if syncer is None:
        return f"The syncer's machine doesn't answer. {if_gone}: the run goes on at the others"
    if _is_coming(syncer):
        return "The syncer is being started again"
    if syncer.is_active:
        return "The syncer is running, and this machine is trying to reach it"
    return f"The syncer has stopped: {repeat} to go on, or end the run with `atoll down`"
