"""Why a run is degraded, and what to do about it.

The logs, `atoll watch`, `--json` and the run's page all show these sentences. To add a cause, add a
sentence to `core/troubles.py`, and a line to `causes_of` that finds its sites.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from atoll.core import problems
from atoll.core.method.intervals import shown_links
from atoll.core.method.state import LOST_LINK, RIVALRY_S, Rival
from atoll.core.reasons import OLD_COPY, SUSPENDED, Reason
from atoll.core.states import AWAY
from atoll.core.syncer.state import SyncerState
from atoll.core.troubles import (
    ALL_MISSING,
    ANOTHER_MODEL,
    DISPUTED,
    LOSSY,
    MISCOUNTED,
    MISSING,
    OUTLIER,
    TOO_SLOW,
    UNMERGED,
    UNSENT,
    problem_at,
    sentence,
)
from atoll.core.workload.state import Missing

RECONNECTS_S = 10.0
"""A site counts as missing only after this long, because every site is briefly away when the syncer
restarts.
"""
LONGEST_WHY = 200


def causes_of(
    state: SyncerState,
    blamed: Mapping[str, Reason],
    now_s: float,
    clock: Callable[[float], str],
) -> dict[str, Any]:
    """The part of the status that says what is wrong.

    `blamed`: sites whose work has recently been unusable, and why. `clock` turns the core's time
    into the time of day.
    """
    members = state.roster.everybody()
    connected = [member.name for member in members if member.connected]
    # If a site is connected, its model has since been fixed, so drop that complaint.
    blamed = {
        name: why
        for name, why in sorted(blamed.items())
        if why.code != ANOTHER_MODEL or name not in connected
    }
    with_newer_copy = _refused_lately(state.from_newer_copy, now_s)
    if not state.has_trusted(with_newer_copy):
        with_newer_copy = []  # a guest may be lying. An honest one is reported as missing instead
    gone = _gone(state, now_s)
    missing = {
        name: f"{name} (since {clock(absence.since_s)}: {_printable(absence.why)})"
        for name, absence in gone.items()
        if name not in with_newer_copy
    }
    too_slow = shown_links(state.interval.too_slow)
    unsent = [member.name for member in members if UNSENT in member.said.troubles]
    lossy = [member.name for member in members if LOSSY in member.said.troubles]
    explained = {*too_slow, *unsent, *lossy}
    unmerged = _blamed_for(UNMERGED, blamed)
    is_sent_away = bool(state.stopped_why) or state.phase == SUSPENDED
    has_finished = any(site.has_finished for site in state.workload.sites.values())
    is_anybody_left = not is_sent_away and (
        has_finished or any(each.state != AWAY for each in members)
    )
    sites_by_cause: dict[str, Mapping[str, str] | Sequence[str]] = {  # most important first
        OLD_COPY: with_newer_copy,
        DISPUTED: _refused_lately(state.rivals, now_s),
        OUTLIER: [name for name, why in blamed.items() if why.code == OUTLIER],
        MISCOUNTED: _blamed_for(MISCOUNTED, blamed),
        ANOTHER_MODEL: _blamed_for(ANOTHER_MODEL, blamed),
        UNSENT: unsent,
        LOSSY: lossy,
        TOO_SLOW: {name: link for name, link in too_slow.items() if name in connected},
        UNMERGED: {name: share for name, share in unmerged.items() if name not in explained},
        MISSING: missing if is_anybody_left else {},
        ALL_MISSING: {} if is_anybody_left or is_sent_away else missing,
    }
    causes = [(code, sites) for code, sites in sites_by_cause.items() if sites]
    troubles: dict[str, str] = {}  # each site's most important cause
    for code, sites in causes:
        for name in sites:
            site = {name: sites[name]} if isinstance(sites, Mapping) else [name]
            troubles.setdefault(name, sentence(code, site))
    return {
        "degraded": "\n".join(sentence(code, sites) for code, sites in causes),
        "degraded_problems": [problems.encode(problem_at(*cause)) for cause in causes],
        "troubles": troubles,
        "missing": list(missing),
        "expected": len({*gone, *(member.name for member in members)}),
    }


def _refused_lately(rivals: Mapping[str, Rival], now_s: float) -> list[str]:
    return [name for name, rival in rivals.items() if now_s <= rival.refused_s + RIVALRY_S]


def _gone(state: SyncerState, now_s: float) -> dict[str, Missing]:
    """The missing sites, and those that have been away for longer than a reconnect takes."""
    away = {
        member.name: Missing(member.since_s, LOST_LINK)
        for member in state.roster.everybody()
        if member.state == AWAY and now_s >= member.since_s + RECONNECTS_S
    }
    return away | state.workload.missing


def _blamed_for(code: str, blamed: Mapping[str, Reason]) -> dict[str, str]:
    """The sites that are blamed for this cause, each with the details."""
    return {
        name: f"{name} ({_printable(why.sentence)})"
        for name, why in blamed.items()
        if why.code == code
    }


def _printable(text: str) -> str:
    """Text from a learner, truncated and without control characters."""
    return "".join([char if char.isprintable() else " " for char in text[:LONGEST_WHY]])
