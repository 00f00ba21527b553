"""Nothing idles: a site whose work doesn't count is stopped, and a run without any other is
suspended.

Each trusted site has three clocks. With the defaults, and steps of a second:

    the time                         may be        as with
    in one announced pause           1 hour        an evaluation that hangs
    in the loop, since a step        30 minutes    a deadlock, or a scaler that skips every step
    in the loop, since a merge       34 minutes    a link that never suffices

A forward pass or a skipped sample is a sign of life, and sets the first two clocks back like a
step. So an evaluation may take any time, unless it hangs.

The first steps get an hour too, because they may compile. Slow steps and long rounds add to the
limits. A large model adds the time for one fragment at about 1 Mbit/s, because a merge of any
fragment is enough.

The clocks only move when a site reports. So they stand still while the site or the syncer is away,
and a run without sites waits: they may be in a queue, and cost nothing.

A loop that hangs after its work has counted is `HUNG`, and its supervisor starts it again.
"""

from __future__ import annotations

from atoll.core.method import intervals
from atoll.core.method.interface import Workload
from atoll.core.method.roster import Member
from atoll.core.method.state import MethodState
from atoll.core.method.timing import quorum_step_s
from atoll.core.method.unmerged import MISSED_CALLS
from atoll.core.reasons import HUNG, STALLED, Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, INITIAL
from atoll.core.wording import duration

MOST_SKIPPED = 30
"""A scaler halves its scale whenever it skips a step. After so many, no scale is left to try."""
NOTHING_COUNTS = "no site's training was reaching the model"
"""Why such a run is suspended."""
IF_NORMAL = "If that is normal, raise {} under [run]"
WHOLE_LIMIT, HALF_LIMIT = 1.0, 0.5
"""A site is stopped at the whole of a limit. Half of it only serves `is_hopeless`."""


def note_report(
    state: MethodState,
    settings: ProtocolSettings,
    workload: Workload,
    member: Member,
    has_stepped: bool,
) -> None:
    """Move a trusted site's clocks."""
    clocks, said = state.clocks[member.name], member.said
    took_s = min(state.now_s - clocks.reported_s, settings.silence_s)
    clocks.reported_s = state.now_s
    # A loop whose steps are all skipped has forward passes too.
    shows_life = said.signs_of_life != clocks.signs_of_life and said.received.skipped < MOST_SKIPPED
    clocks.signs_of_life = said.signs_of_life
    if shows_life:
        member.alive_s = state.now_s
    clocks.busy_s = clocks.busy_s + took_s if said.busy else 0.0
    clocks.paused_s = clocks.paused_s + took_s if said.busy and not shows_life else 0.0
    if has_stepped or shows_life:
        clocks.idle_s = 0.0
    is_waiting_for_model = not member.step and (said.backlog or state.phase == INITIAL)
    if said.busy or member.has_stopped or is_waiting_for_model:
        return
    if not (has_stepped or shows_life):
        clocks.idle_s += took_s
    # Work is only sent between two steps, so the time of one very long step doesn't count.
    is_between_steps = said.step_age_s <= settings.busy_after_steps * member.step_s or has_stepped
    if member.step and is_between_steps and not _do_merges_wait(state, settings, workload):
        clocks.unmerged_s += took_s


def _do_merges_wait(state: MethodState, settings: ProtocolSettings, workload: Workload) -> bool:
    """Whether merges wait for something that has a deadline of its own."""
    if intervals.is_paused(state) or workload.is_merging_paused():
        return True
    pausing = (
        site.said.busy or not site.step or site.has_stopped or site.state == AWAY
        for site in state.trusted()
    )
    return settings.quorum > 1 and any(pausing)


def why_stalled(
    state: MethodState,
    settings: ProtocolSettings,
    run: RunSettings,
    workload: Workload,
    member: Member,
    share: float = WHOLE_LIMIT,
) -> Reason | None:
    """Why to stop a trusted site, if one of its clocks has passed this share of its limit."""
    name, clocks = member.name, state.clocks[member.name]
    if max(clocks.paused_s, clocks.idle_s, clocks.unmerged_s) <= share * run.patience_s:
        return None
    code, held_s = HUNG if member.merged_tokens else STALLED, max(run.max_held_s, run.patience_s)
    if clocks.paused_s > share * held_s:
        text = f"{name} has paused for {duration(clocks.paused_s)}, without a forward pass"
        return Reason(code, f"{text}. {IF_NORMAL.format('max_held_s')}")
    skipped = member.said.received.skipped
    if skipped >= MOST_SKIPPED and clocks.idle_s > share * run.patience_s:
        text = f"{name} has skipped its last {skipped:,} steps, as after an overflow in fp16"
        return Reason(STALLED, f"{text}. Use bf16, or a lower learning rate")
    steps_s = settings.busy_after_steps * member.step_s
    if clocks.idle_s > share * (run.patience_s + steps_s if steps_s else held_s):
        text = f"{name} has taken no step for {duration(clocks.idle_s)}"
        return Reason(
            code, f"{text}. {IF_NORMAL.format('patience_s' if steps_s else 'max_held_s')}"
        )
    missed_s = MISSED_CALLS * max(member.step_s, quorum_step_s(state, settings))
    limit_s = run.patience_s + settings.H * missed_s + run.fragment_s
    if _is_merging(state, limit_s):  # so the rounds that the links need are of use
        limit_s += state.needed_steps * missed_s
    elif share == WHOLE_LIMIT and not is_hopeless(state, settings, run, workload):
        return None  # no single site is to blame
    if steps_s and clocks.unmerged_s > share * limit_s:
        text = f"no work of {name} has been merged for {duration(clocks.unmerged_s)}"
        return Reason(STALLED, f"{text}. Check its link, and the syncer's log")
    return None


def _is_merging(state: MethodState, within_s: float) -> bool:
    """Whether any trusted site's work has been merged lately."""
    merged = (site for site in state.trusted() if site.merged_tokens and site.state != AWAY)
    return any(state.clocks[site.name].unmerged_s <= within_s for site in merged)


def is_hopeless(
    state: MethodState, settings: ProtocolSettings, run: RunSettings, workload: Workload
) -> bool:
    """Whether no trusted site is doing well, or is expected back. Sites that have stalled together
    reach their limits one after another, so half of a limit is enough here.
    """
    for member in state.trusted():
        if member.state == AWAY or not why_stalled(
            state, settings, run, workload, member, HALF_LIMIT
        ):
            return False
    return not workload.expects_a_site_back()


def long_pauses(state: MethodState, run: RunSettings) -> list[str]:
    """A warning for each site that shows life, but hasn't trained for very long."""
    return [
        f"{member.name} has been busy with {member.said.busy} for over {duration(run.max_held_s)}"
        for member in state.trusted()
        if state.clocks[member.name].busy_s > run.max_held_s
    ]
