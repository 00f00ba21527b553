"""Keeps a run's sync interval in line with the measured speeds of its network links.

The *sync interval* is the number of steps between two merges of a fragment of the model. It is at
least H, and longer if a link needs more time. `sync_interval.py` computes it, as a pure function.
This module gathers the inputs, stores the result in `state.interval`, and logs changes. `update` is
called after every report. Of the settings, P is the number of fragments, M the number of expected
sites, and `quorum` the fewest sites that a merge needs.

A longer sync interval widens the gap between two *calls* (requests for a fragment's
pseudo-gradients, see `timing.py`), so a change takes effect at once. There are three special cases:

1. **A site that hasn't joined yet** is assumed to have 100 Mbit/s. Sites differ in how long they
   take to load a large model. If rounds were short meanwhile, a site that is three minutes late
   would have to download versions for 40 minutes before it could start (8 billion parameters at 100
   Mbit/s).
2. **Calls pause while a link is first measured.** At 2 Mbit/s that takes half a minute. In that
   time a site beside the syncer would produce several versions, and the slow link would need
   minutes to download each of them.
3. **The sync interval falls**, say from 204 to 24 because a link has recovered. Pseudo-gradients of
   204 steps are then still on their way, and should keep their weight. So weights use the longest
   sync interval of a fragment's last few rounds (`Fragment.recent_link_intervals`).
"""

from __future__ import annotations

from atoll.core.arithmetic import median
from atoll.core.events import NEVER
from atoll.core.method.interface import Workload
from atoll.core.method.interval_texts import explanation, link_warnings
from atoll.core.method.journal import Journal
from atoll.core.method.links import HEADROOM, SyncInterval, Timing
from atoll.core.method.measurements import is_being_measured, links_of
from atoll.core.method.roster import Member
from atoll.core.method.state import MethodState
from atoll.core.method.sync_interval import interval_for
from atoll.core.method.timing import WAIT_FOR_SITES_S, quorum_step_s
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, INITIAL, TRAINING
from atoll.core.troubles import TOO_SLOW, UNSENT

UPDATE_EVERY_S = 0.25
"""How often to recompute the sync interval. Doing it for every report would be too slow with
hundreds of learners.
"""
ASSUMED_BYTES_S = 100e6 / 8
"""The link speed that is assumed for a site that hasn't joined yet, in bytes per second."""
LOGGED_CHANGE = 1.5
"""The log mentions the sync interval again when it has changed by this factor."""


def update(
    state: MethodState,
    settings: ProtocolSettings,
    run: RunSettings,
    workload: Workload,
    out: Journal,
) -> bool:
    """Recompute the sync interval, unless that was done very recently.

    Returns whether a call is being delayed, so that the caller checks if it may go out now.
    """
    if not settings.follows_links or not run.up_bytes:
        return False  # this run has a fixed sync interval
    is_recent = state.now_s < state.interval_computed_s + UPDATE_EVERY_S
    if state.phase not in (INITIAL, TRAINING) or is_recent:
        return False
    step_s = quorum_step_s(state, settings)  # of the slowest of the `quorum` fastest sites
    if not step_s:
        return False  # no site has reported a step time yet
    state.interval_computed_s = state.now_s
    state.buffer_gap_s = _least_call_gap_s(state, step_s)

    before = state.interval
    members = [member for member in state.roster.everybody() if _does_link_count(member, state)]
    timing = _timing_of(members, step_s, state, settings, run, workload)
    state.interval = interval_for(links_of(members, state, settings, run), timing, before)
    _log_changes(state, settings, before, out)
    for fragment in state.fragments:  # case 3 in the module docstring
        recent_steps = fragment.recent_link_intervals  # one for each call, the newest last
        recent_steps[-1] = max(recent_steps[-1], state.interval.steps)
    state.sites_being_measured = _sites_to_pause_for(members, timing, state, settings)
    return _is_call_delayed(state)


def _timing_of(
    members: list[Member],
    step_s: float,
    state: MethodState,
    settings: ProtocolSettings,
    run: RunSettings,
    workload: Workload,
) -> Timing:
    """The inputs for `interval_for`, apart from the links. `step_s` is the run's step time."""
    # Case 1 in the module docstring: the download time of a site that hasn't joined yet.
    assumed_download_s = 0.0
    if _expects_unmeasured_link(state, settings):
        assumed_download_s = run.down_bytes / ASSUMED_BYTES_S
    return Timing(
        step_s=step_s,
        shortest_steps=settings.H,
        run_steps=_run_steps(members, workload, step_s),
        merging_s=settings.P * median(state.recent_merge_compute_s),
        num_needed=len(members) if workload.needs_every_site() else settings.quorum,
        awaited_s=assumed_download_s,
        coding_sizes=run.coding_sizes,
        num_fragments=settings.P,
        is_new_model=state.is_new_model,
    )


def _sites_to_pause_for(
    members: list[Member], timing: Timing, state: MethodState, settings: ProtocolSettings
) -> list[str]:
    """The sites whose links must be measured before the next call (case 2 in the module docstring).

    The pause has two limits, both counted from when the newest site joined (`new_site_s`). For a
    short run, it is the time that the whole run would take. The other is the fixed
    `WAIT_FOR_SITES_S`, which `timing.py` applies.
    """
    run_duration_s = timing.run_steps * timing.step_s
    may_pause = state.now_s < state.new_site_s + run_duration_s
    if not may_pause:
        return []
    return [member.name for member in members if is_being_measured(member, state, settings)]


def _is_call_delayed(state: MethodState) -> bool:
    """Whether a fragment is due, but has to wait for its call."""
    return state.call_at_s < NEVER


def _has_site_joined_recently(state: MethodState) -> bool:
    """Whether a site joined so recently that the run still expects more sites and measurements."""
    return state.now_s < state.new_site_s + WAIT_FOR_SITES_S


def are_calls_paused(state: MethodState) -> bool:
    """Whether a call that is due is being delayed until a link has been measured."""
    is_waiting = state.phase == TRAINING and _is_call_delayed(state)
    return is_waiting and bool(state.sites_being_measured) and _has_site_joined_recently(state)


def _least_call_gap_s(state: MethodState, step_s: float) -> float:
    """The least time between two calls, whatever the links' speeds.

    A site with several processes occupies a staging buffer for two steps whenever it copies or
    installs a fragment. Its buffers barely suffice for one call per step, so calls are spaced a bit
    more than a step apart. Other sites need no gap.
    """
    # Only a site with several processes needs more than one step to stop (`steps_ahead`).
    has_several_processes = any(member.report.steps_ahead > 1 for member in state.trusted_live())
    return HEADROOM * step_s if has_several_processes else 0.0


def _expects_unmeasured_link(state: MethodState, settings: ProtocolSettings) -> bool:
    """Whether one of the M expected sites may still join, or has a link that isn't measured yet."""
    if not _has_site_joined_recently(state):
        return False
    reports = [member.report for member in state.trusted_live()]
    has_unmeasured_link = any(not (report.up_bytes_s or report.down_bytes_s) for report in reports)
    num_ever_joined = len(state.processes)  # it has each site's most recent process
    return has_unmeasured_link or num_ever_joined < settings.M


def _does_link_count(member: Member, state: MethodState) -> bool:
    """Whether the sync interval should allow for this learner's link.

    It doesn't for guests (untrusted sites), for sites whose uploads are stuck, or for sites that
    have been away for a whole sync interval. It does during a brief outage: with short rounds
    meanwhile, the site would come back to more versions than its link can catch up with.
    """
    is_gone = (
        member.state == AWAY and state.now_s >= member.gone_since_s + state.interval.duration_s
    )
    is_stuck = UNSENT in member.report.troubles
    return not (member.name in state.guests or is_gone or is_stuck)


def _run_steps(members: list[Member], workload: Workload, step_s: float) -> float:
    """The duration of the whole run at the members' current speed, in steps of `step_s` seconds.

    Members that are pausing or briefly away count too. Otherwise each pause could change which
    links are worth waiting for.
    """
    training = [member for member in members if member.step and member.step_s]
    return max(1.0, workload.duration_s(training) / step_s)


def _log_changes(
    state: MethodState, settings: ProtocolSettings, before: SyncInterval, out: Journal
) -> None:
    """Log a large change of the sync interval, a change of its `coding` (the compression that the
    links need), and links that have become too slow.
    """
    interval = state.interval
    steps = max(settings.H, interval.steps)
    logged_steps = max(settings.H, state.logged_interval_steps)
    # An interval won't last if it is due to a link's backlog, or to an assumed link (case 1).
    is_catching_up = interval.link is not None and interval.link.is_catching_up
    is_temporary = interval.is_awaiting or is_catching_up
    has_changed_much = max(steps, logged_steps) >= LOGGED_CHANGE * min(steps, logged_steps)
    if (has_changed_much and not is_temporary) or interval.coding != before.coding:
        state.logged_interval_steps = steps
        text = explanation(interval, settings.H) or f"a round takes {steps} steps again"
        out.note("sync_interval", text)
    for name, warning in link_warnings(state.interval).items():
        if name not in before.too_slow:
            out.note(TOO_SLOW, warning)
            out.notify([name])
