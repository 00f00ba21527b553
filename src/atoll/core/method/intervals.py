"""Fits a run to its links: collects what was measured, and applies the sync interval
(`core/method/sync_interval.py`).

Each learner reports the speed of its link, measured while bytes move (`core/meter.py`). So slow
steps, an evaluation or a crash don't look like a slow link. A site whose transfers are stuck
doesn't count, and neither does one that has been away for a whole round.

The sync interval only widens the gap between two calls (`timing.py`), so a change takes effect at
once.

**A site with several processes** holds a buffer for two steps with each cut and each install. Its
four buffers are then just enough for one fragment per step, so calls are a bit further apart.

**A site that is yet to come** is assumed to have a thin link. Sites take unlike times to load a
large model. With short rounds meanwhile, one that is three minutes late would first have to
download for 40 minutes (8 billion parameters at 100 Mbit/s). This way it can start at once.

**Calls pause while a link is first measured.** At 2 Mbit/s the first tiles take half a minute. In
that time a site beside the syncer would make several versions, and the thin link would need minutes
to download each of them.

**Limits follow the sync interval**: how old a pseudo-gradient may be, how much it weighs, and how
long a round may take. If a link recovers and the sync interval falls from 204 to 24,
pseudo-gradients of 204 steps are still on their way. So limits use the longest sync interval of a
fragment's last few rounds (`Fragment.needed_steps`).
"""

from __future__ import annotations

import math

from atoll.core.arithmetic import median
from atoll.core.events import NEVER
from atoll.core.ids import USUAL
from atoll.core.method.admission import refusal
from atoll.core.method.interface import Workload
from atoll.core.method.journal import Journal
from atoll.core.method.roster import Member
from atoll.core.method.state import MethodState
from atoll.core.method.sync_interval import (
    HEADROOM,
    SiteLink,
    Speeds,
    SyncInterval,
    Timing,
    interval_for,
)
from atoll.core.method.timing import AWAITED_S, quorum_step_s
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, INITIAL, TRAINING
from atoll.core.troubles import TOO_SLOW, UNSENT, sentence
from atoll.core.wording import shown_speed

EVERY_S = 0.25
"""How often to work out the sync interval. With hundreds of learners, every report would be too
often.
"""
AWAITED_BYTES_S = 100e6 / 8
"""The speed that is assumed for a site that is yet to come."""
WITH_BITS = {USUAL: "", "int2": " with 2 bits per value"}
WORTH_TELLING = 1.5
"""The log mentions the sync interval again when it has changed by this factor."""


def update(
    state: MethodState,
    settings: ProtocolSettings,
    run: RunSettings,
    workload: Workload,
    out: Journal,
) -> bool:
    """Work out the sync interval again if it is time. Returns whether a waiting call may be due."""
    if not settings.follows_links or not run.up_bytes:
        return False
    if state.phase not in (INITIAL, TRAINING) or state.now_s < state.fitted_s + EVERY_S:
        return False
    step_s = quorum_step_s(state, settings)
    if not step_s:
        return False
    state.fitted_s = state.now_s
    state.serving_s = HEADROOM * step_s if _has_several_processes(state) else 0.0
    before = state.interval
    members = [member for member in state.roster.everybody() if _has_a_link(member, state)]
    timing = Timing(
        step_s=step_s,
        shortest_steps=settings.H,
        run_steps=_run_steps(members, workload, step_s),
        merging_s=settings.P * median(state.merges_s),
        num_needed=len(members) if workload.needs_every_site() else settings.quorum,
        awaited_s=run.down_bytes / AWAITED_BYTES_S if _awaits_a_site(state, settings) else 0.0,
        coding_sizes=run.coding_sizes,
        num_fragments=settings.P,
        is_new_model=state.is_new_model,
    )
    state.interval = interval_for(_links_of(members, state, settings, run), timing, before)
    _tell(state, settings, before, out)
    for fragment in state.fragments:
        fragment.needed_intervals[-1] = max(fragment.needed_intervals[-1], state.interval.steps)
    # A link whose first tiles take longer than the whole run isn't worth a pause.
    may_pause = state.now_s < state.new_site_s + timing.run_steps * step_s
    state.measuring = []
    if may_pause:
        state.measuring = [
            member.name for member in members if is_being_measured(member, state, settings)
        ]
    return state.call_at_s < NEVER


def is_paused(state: MethodState) -> bool:
    """Whether a call that is due waits for a link to be measured."""
    is_waiting = state.phase == TRAINING and state.call_at_s < NEVER
    return is_waiting and bool(state.measuring) and state.now_s < state.new_site_s + AWAITED_S


def _has_several_processes(state: MethodState) -> bool:
    """Whether a trusted learner has. See the top of this file."""
    return any(member.said.steps_ahead > 1 for member in state.trusted_live())


def is_being_measured(member: Member, state: MethodState, settings: ProtocolSettings) -> bool:
    """Whether a trusted learner is waiting for a direction of its link whose speed isn't known."""
    said = member.said
    if member.state == AWAY:
        return False
    if said.backlog and not said.down_bytes_s:
        return True
    if said.up_bytes_s:
        return False
    for pseudo_gradient in said.sending:
        # The report may be older than the pseudo-gradient's arrival.
        fragment = state.fragments[pseudo_gradient.fragment]
        if (
            not fragment.has(pseudo_gradient.id)
            and refusal(pseudo_gradient, fragment, member, settings) is None
        ):
            return True
    return False


def _awaits_a_site(state: MethodState, settings: ProtocolSettings) -> bool:
    """Whether a site hasn't joined yet, or its link hasn't been measured."""
    if state.now_s >= state.new_site_s + AWAITED_S:
        return False
    reports = [member.said for member in state.trusted_live()]
    is_unknown = any(not (said.up_bytes_s or said.down_bytes_s) for said in reports)
    return is_unknown or len(state.processes) < settings.M


def _has_a_link(member: Member, state: MethodState) -> bool:
    """Whether the learner's link counts. If rounds were short during every brief outage, the site
    would come back to more versions than its link can catch up with.
    """
    is_gone = member.state == AWAY and state.now_s >= member.since_s + state.interval.duration_s
    return member.name not in state.guests and not is_gone and UNSENT not in member.said.troubles


def _upload_s(member: Member, run: RunSettings) -> float:
    """How long this learner needs to upload every fragment once; 0 if that isn't known."""
    # Until a direction has carried something, assume that it is like the other.
    bytes_s = member.said.up_bytes_s or member.said.down_bytes_s
    return run.up_bytes / bytes_s if bytes_s else 0.0


def _download_s(member: Member, run: RunSettings) -> float:
    """The same for downloading the changes of every fragment."""
    bytes_s = member.said.down_bytes_s or member.said.up_bytes_s
    return run.down_bytes / bytes_s if bytes_s else 0.0


def all_bytes_s(member: Member, run: RunSettings) -> float:
    """Twice the time for a learner's remaining work. It may have to catch up before it can cut."""
    missed_rounds = member.said.backlog / len(member.through)
    return 2 * (_download_s(member, run) * (1 + missed_rounds) + _upload_s(member, run))


def _links_of(
    members: list[Member], state: MethodState, settings: ProtocolSettings, run: RunSettings
) -> list[SiteLink]:
    rates = {
        member.name: member.tokens_per_s for member in members if member.step and member.step_s
    }
    # A site that is still downloading the model is assumed to train like the others.
    usual_rate = median(list(rates.values()))
    links = []
    for member in members:
        up_s, down_s = _upload_s(member, run), _download_s(member, run)
        size = run.coding_sizes.get(state.interval.up_coding(member.name), 1.0)
        link = SiteLink(
            member.name,
            up_s,
            down_s,
            up_mbit_s=8e-6 * run.up_bytes / up_s if up_s else 0.0,
            down_mbit_s=8e-6 * run.down_bytes / down_s if down_s else 0.0,
            tokens_per_s=rates.get(member.name, usual_rate),
            missed_rounds=member.said.backlog / settings.P,
            has_piled_up=_has_piled_up(member, state, size * up_s / settings.P),
        )
        links.append(link)
    return links


def _has_piled_up(member: Member, state: MethodState, upload_s: float) -> bool:
    """Whether a learner's pseudo-gradients queue for its link, as they do after a sudden fall in
    its speed.

    Two uploads may overlap briefly in any round, but then both are done in twice the time of one.
    """
    calls_s = [state.fragments[each.fragment].called_s(each.call) for each in member.said.sending]
    steps_s = (2 * member.said.steps_ahead - 1) * member.step_s  # until it has cut
    return len(calls_s) > 1 and state.now_s - min(calls_s) > 2 * upload_s + steps_s


def _run_steps(members: list[Member], workload: Workload, step_s: float) -> float:
    """How many steps of `step_s` the whole run takes at the trusted learners' current speed.

    Those that pause or are briefly away count too, or each pause could change who is waited for.
    """
    training = [member for member in members if member.step and member.step_s]
    return max(1.0, workload.duration_s(training) / step_s)


def _tell(
    state: MethodState, settings: ProtocolSettings, before: SyncInterval, out: Journal
) -> None:
    """Log a sync interval that has changed much, other bits, and new warnings about links."""
    sync_interval, told = (
        max(settings.H, state.interval.steps),
        max(settings.H, state.told_interval),
    )
    link = state.interval.link
    is_passing = state.interval.is_awaiting or (link is not None and link.is_catching_up)
    has_changed = (
        max(sync_interval, told) >= WORTH_TELLING * min(sync_interval, told) and not is_passing
    )
    if has_changed or state.interval.coding != before.coding:
        state.told_interval = sync_interval
        out.note(
            "sync_interval",
            explained(state.interval, settings.H) or f"a round takes {sync_interval} steps again",
        )
    for name, warning in link_warnings(state.interval).items():
        if name not in before.too_slow:
            out.note(TOO_SLOW, warning)
            out.notify([name])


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


def explained(interval: SyncInterval, H: int) -> str:
    """Why rounds are longer than H, or have fewer bits; empty if they are as usual."""
    if interval.steps <= H and interval.coding == USUAL:
        return ""
    steps = max(H, interval.steps)
    text = (
        f"a round takes {steps:,} steps{WITH_BITS[interval.coding]}, because {bottleneck(interval)}"
    )
    if interval.link is None and not interval.is_awaiting and steps > H:
        text += f". For the usual {H}, its cores and disk must be {steps / H:.2g} times as fast"
    return text


def bottleneck(interval: SyncInterval) -> str:
    """What sets the sync interval, in the words that follow "because"."""
    if interval.is_awaiting:
        return "a site is yet to join, or to measure its link"
    if interval.link is None:
        return "the syncer can't merge faster"
    for_now = ", until it has caught up" if interval.link.is_catching_up else ""
    if interval.alike_mbit_s and not for_now:
        whole, num_sites = math.fsum(interval.alike_mbit_s), len(interval.alike_mbit_s)
        return (
            f"of the syncer's link ({shown_speed(whole)} for {num_sites} sites), unless each of "
            f"theirs has only {shown_speed(whole / num_sites)}"
        )
    return f"of {interval.link.name}'s link ({shown_speed(interval.link.mbit_s)}){for_now}"
