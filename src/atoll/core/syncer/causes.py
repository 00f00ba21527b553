"""Works out why a run is degraded, and which sites are affected. It changes no state.

A *cause* is one kind of trouble, such as a missing site or a link that is too slow. Each has a code
and a sentence with advice in `core/troubles.py`. `syncer/status.py` adds the result of `causes_of`
to the run's status, which the logs, `atoll watch` and the dashboard show.

Three causes need some background:

    MISSING    An expected site has left, or has been *away* (disconnected) for `RECONNECTS_S`. If
               no site is here and none has finished, the cause is `ALL_MISSING` instead. A site
               that came on top of the run's first M doesn't count: it was spare compute.
    OLD_COPY   The syncer was started from an old copy of the run, such as a backup. It refuses the
               sites that have seen newer versions of the model.
    DISPUTED   A second process wants to join under the name of a live site, and is refused.

To add a cause, add its sentence to `core/troubles.py`, and a line to `_sites_by_cause` that finds
the affected sites.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from atoll.core import problems
from atoll.core.method.interval_texts import shown_links
from atoll.core.method.state import LOST_LINK, REFUSAL_SHOWN_S, RefusedProcess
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
"""Text from a learner is truncated to this length."""

AffectedSites = Mapping[str, str] | Sequence[str]
"""The names of the sites that a cause affects. A mapping also has a description of each site."""


def causes_of(
    state: SyncerState,
    blamed: Mapping[str, Reason],
    now_s: float,
    clock: Callable[[float], str],
    spare: Collection[str] = (),
) -> dict[str, Any]:
    """The part of the run's status that says what is wrong.

    The run isn't degraded without the `spare` sites. `blamed` has the sites whose work has recently
    been unusable, with the reasons. `clock` formats a time of the core as a time of day. The result
    has these keys:

        degraded            one line of text for each cause, most important first
        degraded_problems   the same causes, encoded for programs
        troubles            for each affected site, the sentence of its most important cause
        missing             the names of the missing sites
        expected            how many sites are present or missing
    """
    absences = _absences(state, now_s)
    ahead_of_syncer = _sites_ahead_of_syncer(state, now_s)
    missing = {
        name: f"{name} (since {clock(absence.since_s)}: {_printable(absence.why)})"
        for name, absence in absences.items()
        if name not in ahead_of_syncer  # those aren't missing: they are here, but are refused
    }
    needed = {name: text for name, text in missing.items() if name not in spare}
    sites_by_cause = _sites_by_cause(state, blamed, ahead_of_syncer, needed, now_s)
    causes = [(code, sites) for code, sites in sites_by_cause.items() if sites]
    troubles: dict[str, str] = {}
    for code, sites in causes:
        for name in sites:
            only_this_site = {name: sites[name]} if isinstance(sites, Mapping) else [name]
            troubles.setdefault(name, sentence(code, only_this_site))
    return {
        "degraded": "\n".join(sentence(code, sites) for code, sites in causes),
        "degraded_problems": [problems.encode(problem_at(*cause)) for cause in causes],
        "troubles": troubles,
        "missing": list(missing),
        "expected": len({*absences, *(member.name for member in state.roster.everybody())}),
    }


def _sites_by_cause(
    state: SyncerState,
    blamed: Mapping[str, Reason],
    ahead_of_syncer: list[str],
    missing: dict[str, str],
    now_s: float,
) -> dict[str, AffectedSites]:
    """Every cause with the sites that it affects, which may be none. Most important first."""
    members = state.roster.everybody()
    connected = [member.name for member in members if member.connected]
    # A site that was refused for having another model, but is connected now, has been fixed.
    blamed = {
        name: why
        for name, why in sorted(blamed.items())
        if why.code != ANOTHER_MODEL or name not in connected
    }
    too_slow = shown_links(state.interval.too_slow)  # a description of each link that is too slow
    # Sites report these two themselves: uploads that are stuck, and a link that loses packets.
    unsent = [member.name for member in members if UNSENT in member.report.troubles]
    lossy = [member.name for member in members if LOSSY in member.report.troubles]
    # Only report unmerged work for sites where no more specific cause explains it.
    explained = {*too_slow, *unsent, *lossy}
    unmerged = _blamed_for(UNMERGED, blamed)
    return {
        OLD_COPY: ahead_of_syncer,
        DISPUTED: _refused_lately(state.name_claimants, now_s),
        OUTLIER: [name for name, why in blamed.items() if why.code == OUTLIER],
        MISCOUNTED: _blamed_for(MISCOUNTED, blamed),
        ANOTHER_MODEL: _blamed_for(ANOTHER_MODEL, blamed),
        UNSENT: unsent,
        LOSSY: lossy,
        TOO_SLOW: {name: link for name, link in too_slow.items() if name in connected},
        UNMERGED: {name: text for name, text in unmerged.items() if name not in explained},
        **_missing_cause(state, missing),
    }


def _missing_cause(state: SyncerState, missing: dict[str, str]) -> dict[str, AffectedSites]:
    """The `missing` sites under the cause that fits: `MISSING`, `ALL_MISSING`, or none."""
    were_told_to_exit = bool(state.stopped_why) or state.phase == SUSPENDED
    if were_told_to_exit:
        return {}
    is_any_here = any(member.state != AWAY for member in state.roster.everybody())
    has_any_finished = any(site.has_loop_ended for site in state.workload.sites.values())
    return {MISSING if is_any_here or has_any_finished else ALL_MISSING: missing}


def _absences(state: SyncerState, now_s: float) -> dict[str, Missing]:
    """Since when each missing site has been missing, and why."""
    # The workload only knows of sites that have left the run. An away site is still a member.
    away = {
        member.name: Missing(member.gone_since_s, LOST_LINK)
        for member in state.roster.everybody()
        if member.state == AWAY and now_s >= member.gone_since_s + RECONNECTS_S
    }
    return away | state.workload.missing


def _sites_ahead_of_syncer(state: SyncerState, now_s: float) -> list[str]:
    """The sites that are refused because they have seen newer versions than this syncer has."""
    names = _refused_lately(state.from_newer_copy, now_s)
    # Guests (untrusted sites) may be lying, so they are only believed if a trusted site agrees.
    return names if state.has_trusted(names) else []


def _refused_lately(refused: Mapping[str, RefusedProcess], now_s: float) -> list[str]:
    """The site names under which a process was refused in the last `REFUSAL_SHOWN_S` seconds."""
    return [
        name for name, process in refused.items() if now_s <= process.refused_s + REFUSAL_SHOWN_S
    ]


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
