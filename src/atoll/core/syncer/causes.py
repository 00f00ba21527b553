"""Why a run is degraded, and what to do about it.

The logs, `atoll watch`, `--json` and the run's page all show these sentences. To add a cause, add a
sentence to `CAUSES`, and a line to `causes_of` that finds its sites.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from atoll.core.method.roster import AWAY
from atoll.core.method.state import LOST_LINK, RIVALRY_S, Missing, Rival, SyncerState
from atoll.core.method.sync_interval import Speeds, SyncInterval
from atoll.core.method.weights import MISCOUNTED
from atoll.core.reasons import OLD_COPY, SUSPENDED, Reason

DISPUTED, OUTLIER, UNSENT, LOSSY = "disputed", "outlier", "unsent", "lossy"
UNMERGED, MISSING, ANOTHER_MODEL = "unmerged", "missing", "another_model"
TOO_SLOW, ALL_MISSING = "too_slow", "all_missing"

SMALL_MTU = "a tunnel or VPN with a smaller MTU: try `ip link set dev DEVICE mtu 1280`"
CAUSES = {
    OLD_COPY: "{who} saw versions that this syncer doesn't have, so one of the two has an old copy "
    "of the run. If it is the syncer, start it from the other copy. If the syncer's copy is the "
    "one to keep, such as a restored backup, restart {who}",
    DISPUTED: "more than one site is called {who}, and only the first one can join. Give each "
    "its own name (--name, or atoll.join(name=...)), or stop the first one",
    OUTLIER: "work from {who} is out of line with the rest, so almost none of it is merged. "
    "Check the GPU, learning rate and data there. A guest with unusual data needs an invite with "
    "`--role trusted`",
    MISCOUNTED: "no work is being merged from {who}",
    ANOTHER_MODEL: "can't join: {who}",
    UNSENT: "no work is being merged from {who}, because its transfers are stuck. Unless the "
    f"syncer reports trouble, large packets are being dropped, usually by {SMALL_MTU} there",
    LOSSY: "the link to {who} is losing more than one packet in ten, so work arrives late or not "
    "at all. Check the cable, Wi-Fi or VPN there",
    TOO_SLOW: "the link of {who} is too slow to wait for, so little of its work may be merged. "
    "Give it a faster link, or stop it",
    UNMERGED: "little of the recent training of {who} has reached the model. See its log",
    MISSING: "missing {who}. Check the affected machines and their logs. If a site isn't coming "
    "back: atoll remove RUN {first}",
    ALL_MISSING: "missing {who}. Check the affected machines and their logs",
}
"""The message for each cause code, most important first."""
TOLD = (UNSENT, LOSSY)
"""Problems that only the learner itself can see. It reports them to the syncer."""
RECONNECTS_S = 10.0
"""A site counts as missing only after this long, because every site is briefly away when the syncer
restarts.
"""
LONGEST_WHY = 200
NAMED = 5
"""A sentence names at most this many sites."""


def sentence(code: str, sites: Mapping[str, str] | Sequence[str]) -> str:
    """The message for a cause at these sites. If `sites` is a mapping, its values are shown."""
    shown = list(sites.values() if isinstance(sites, Mapping) else sites)
    return CAUSES[code].format(who=enumerated(shown), first=next(iter(sites)))


def enumerated(names: Sequence[str]) -> str:
    """The first few names, and how many more there are."""
    more = f" and {len(names) - NAMED} more" if len(names) > NAMED else ""
    return ", ".join(names[:NAMED]) + more


def shown_links(speeds: Speeds) -> dict[str, str]:
    """Each of these sites, with the speed that it has and that it would need."""
    return {
        name: f"{name} ({shown_speed(has)}, but it needs {shown_speed(needs)})"
        for name, (has, needs) in speeds.items()
    }


def link_warnings(interval: SyncInterval) -> dict[str, str]:
    """What is wrong with each site's link, if anything."""
    links = shown_links(interval.too_slow)
    return {name: sentence(TOO_SLOW, [link]) for name, link in links.items()}


def shown_speed(mbit_s: float) -> str:
    """A link's speed with two significant digits, which is as exact as it is measured."""
    rounded = float(f"{mbit_s:.2g}")
    return f"{rounded:,g} Mbit/s"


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
    has_finished = any(site.has_finished for site in state.sites.values())
    is_anybody_left = not is_sent_away and (
        has_finished or any(each.state != AWAY for each in members)
    )
    sites_by_cause: dict[str, Mapping[str, str] | Sequence[str]] = {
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
    causes = [(code, sites_by_cause[code]) for code in CAUSES if sites_by_cause[code]]
    troubles: dict[str, str] = {}  # each site's most important cause
    for code, sites in causes:
        for name in sites:
            site = {name: sites[name]} if isinstance(sites, Mapping) else [name]
            troubles.setdefault(name, sentence(code, site))
    return {
        "degraded": "\n".join(sentence(code, sites) for code, sites in causes),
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
    return away | state.missing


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
