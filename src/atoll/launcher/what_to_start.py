"""Decides which *parts* (the syncer and the sites) `atoll up` has to start, or to restart.

The command is safe to repeat, so a part that already runs as requested is left alone. A part's
`stamp` is a hash of its configuration, and its state has the stamp that it was last started with.
A state `is_active` while the part is queued or running, and its phase is "over" once the part has
exited with 0.
"""

from __future__ import annotations

from collections.abc import Collection

from atoll.launcher.actions import PartAction
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.known_run import KnownRun
from atoll.launcher.node.part import Part


def parts_to_start(known: KnownRun) -> list[Part]:
    """The parts that have to be started, or restarted with a changed configuration."""
    return [part for part in known.parts.values() if not _can_be_left_alone(known, part)]


def _can_be_left_alone(known: KnownRun, part: Part) -> bool:
    """Whether a part is unchanged, and either active or finished for good."""
    state = known.state_of(part.name)
    if not _is_unchanged(known, part):
        return False
    if state.is_active and state.node.stage == "only_standby":  # its command has ended
        return known.has_ended
    if state.phase == "over" and not part.is_syncer:
        if not _can_be_left_alone(known, known.parts[SYNCER]):
            return False  # the syncer's new settings may make the run longer
        # If the run is stuck without sites, this site may have to make up for lost work.
        has_active_site = any(site.is_active for site in known.sites.values())
        return known.has_ended or (has_active_site and not known.is_suspended)
    return state.is_active or state.phase == "over"


def unreported_finishes(known: KnownRun, to_start: Collection[Part]) -> list[PartAction]:
    """Actions that tell the syncer which of these sites have finished their training loops.

    Carry them out before restarting the sites, because a restart erases that information.
    """
    return [
        PartAction("finish", part.name)
        for part in to_start
        if _is_unchanged(known, part) and known.is_finish_unreported(part.name)
    ]


def without_finished_sites(known: KnownRun, to_start: Collection[Part]) -> list[Part]:
    """Leave out the unchanged sites that the syncer lists as finished: they have no work."""
    finished = known.status.get("finished", ())
    return [part for part in to_start if not (part.name in finished and _is_unchanged(known, part))]


def _is_unchanged(known: KnownRun, part: Part) -> bool:
    """Whether a part was last started with the same configuration (the same `stamp`).

    With `--continue`, every part counts as changed.
    """
    return not known.continues and known.state_of(part.name).stamp == part.stamp
