"""Detects *stalled* sites, which occupy their machines without contributing to the model.

`stopping.py` stops such a site. If all sites have stalled, it suspends the run instead.
Three of a trusted site's timers (`Clocks`) have limits. By default, and with steps of one second:

    timer         measures                      limit        catches
    `paused_s`    an announced pause            1 hour       an evaluation that hangs
    `idle_s`      training time since a step    30 minutes   a deadlock, or endless fp16 overflows
    `unmerged_s`  training time since a merge   34 minutes   a link that is too slow for any upload

The hour is the setting `max_held_s`, and the 30 minutes are `patience_s`. A fourth timer, `busy_s`,
measures a pause's whole length. It only leads to a warning (`long_pauses`).

A forward pass or a skipped sample is a *sign of life*, and resets the first two timers. So an
evaluation may take any time, unless it hangs. `merge_results.py` and `versions.py` reset the third.

A site's first steps get an hour, because they may compile the model. Slow steps, long rounds and
large fragments raise the limits.

The timers only advance when the site reports. So they stand still while the site or the syncer is
down. A run without any sites just waits: they may be in a cluster's queue, and cost nothing.

A site that hangs after some of its work was merged gets the code `HUNG`, and its supervisor
restarts it. In all other cases the code is `STALLED`, and the run gives up on the site.
"""

from __future__ import annotations

from atoll.core.method import intervals
from atoll.core.method.interface import Workload
from atoll.core.method.roster import Member
from atoll.core.method.state import MethodState
from atoll.core.method.timing import quorum_step_s
from atoll.core.method.unmerged import MISSED_ROUNDS
from atoll.core.reasons import HUNG, STALLED, Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, INITIAL
from atoll.core.wording import duration

MAX_SKIPPED_STEPS = 30
"""An fp16 gradient scaler halves its scale whenever it skips a step. After this many skipped steps
in a row, no useful scale is left to try.
"""
ALL_STALLED = "no site's training was reaching the model"
"""The reason shown for a run that is suspended because all its sites have stalled."""
IF_NORMAL = "If that is normal, raise {} under [run]"


def note_report(
    state: MethodState,
    settings: ProtocolSettings,
    workload: Workload,
    member: Member,
    has_stepped: bool,
) -> None:
    """Advance or reset a trusted site's timers, after a new report from that site."""
    clocks, report = state.clocks[member.name], member.report
    # A longer gap between two reports is an outage, which doesn't count against the site.
    elapsed_s = min(state.now_s - clocks.reported_s, settings.silence_s)
    clocks.reported_s = state.now_s

    # A loop that skips every step still runs forward passes, so those are no sign of life.
    num_skipped_in_a_row = report.received.skipped
    skips_every_step = num_skipped_in_a_row >= MAX_SKIPPED_STEPS
    shows_life = report.signs_of_life != clocks.signs_of_life and not skips_every_step
    clocks.signs_of_life = report.signs_of_life
    if shows_life:
        member.alive_s = state.now_s
    is_active = has_stepped or shows_life
    if is_active:
        clocks.idle_s = 0.0

    if report.busy:  # an announced pause, such as an evaluation
        clocks.busy_s += elapsed_s
        clocks.paused_s = 0.0 if shows_life else clocks.paused_s + elapsed_s
        return
    clocks.busy_s = clocks.paused_s = 0.0

    has_versions_to_download = bool(report.backlog)
    is_waiting_for_model = not member.step and (has_versions_to_download or state.phase == INITIAL)
    if member.has_stopped or is_waiting_for_model:
        return  # it isn't supposed to be training
    if not is_active:
        clocks.idle_s += elapsed_s
    # Work is only sent between two steps, so the time of one very long step doesn't count.
    is_stepping = has_stepped or report.step_age_s <= _longest_usual_step_s(settings, member)
    if member.step and is_stepping and not _are_merges_delayed(state, settings, workload):
        clocks.unmerged_s += elapsed_s


def _longest_usual_step_s(settings: ProtocolSettings, member: Member) -> float:
    """How long a step of this site may take before it counts as busy: by default, 3 step times."""
    return settings.busy_after_steps * member.step_s


def _are_merges_delayed(state: MethodState, settings: ProtocolSettings, workload: Workload) -> bool:
    """Whether merges are delayed for a reason that has its own time limit.

    No site is blamed for the lack of merges while a link is measured, while merging is paused for
    missing data, or while a quorum above 1 may lack a site that isn't training.
    """
    is_waiting_for_link_speed = intervals.are_calls_paused(state)
    if is_waiting_for_link_speed or workload.is_merging_paused():
        return True
    not_training = (
        site.report.busy or not site.step or site.has_stopped or site.state == AWAY
        for site in state.trusted()
    )
    return settings.quorum > 1 and any(not_training)


def why_stalled(
    state: MethodState,
    settings: ProtocolSettings,
    run: RunSettings,
    workload: Workload,
    member: Member,
) -> Reason | None:
    """Why to stop a trusted site, if one of its timers has passed its limit."""
    clocks = state.clocks[member.name]
    if max(clocks.paused_s, clocks.idle_s, clocks.unmerged_s) <= run.patience_s:
        return None  # no limit is below `patience_s`
    if reason := _why_not_stepping(state, settings, run, member):
        return reason
    if reason := _why_not_merged(state, settings, run, member):
        # If no site's work is being merged, the fault is probably not this site's. Then it only
        # counts as stalled once all sites have.
        limit_s = _unmerged_limit_s(state, settings, run, member)
        are_others_merged = _has_recent_merge(state, within_s=limit_s)
        if are_others_merged or have_all_stalled(state, settings, run, workload):
            return reason
    return None


def have_all_stalled(
    state: MethodState, settings: ProtocolSettings, run: RunSettings, workload: Workload
) -> bool:
    """Whether every trusted site has stalled, and no missing site is expected back.

    Sites that stall together reach their limits one after another, so half of a limit is enough
    here.
    """
    for member in state.trusted():
        if member.state == AWAY:
            return False
        not_stepping = _why_not_stepping(state, settings, run, member, fraction=0.5)
        not_merged = _why_not_merged(state, settings, run, member, fraction=0.5)
        if not (not_stepping or not_merged):
            return False
    return not workload.expects_a_site_back()


def _why_not_stepping(
    state: MethodState,
    settings: ProtocolSettings,
    run: RunSettings,
    member: Member,
    fraction: float = 1.0,
) -> Reason | None:
    """Check the timers `paused_s` and `idle_s` against this fraction of their limits."""
    clocks = state.clocks[member.name]
    name, skipped = member.name, member.report.received.skipped
    # A restart may help if the site has worked before.
    code = HUNG if member.tokens_in_all_merges else STALLED
    pause_limit_s = max(run.max_held_s, run.patience_s)
    if clocks.paused_s > fraction * pause_limit_s:
        text = f"{name} has paused for {duration(clocks.paused_s)}, without a forward pass"
        return Reason(code, f"{text}. {IF_NORMAL.format('max_held_s')}")
    if skipped >= MAX_SKIPPED_STEPS and clocks.idle_s > fraction * run.patience_s:
        text = f"{name} has skipped its last {skipped:,} steps, as after an overflow in fp16"
        return Reason(STALLED, f"{text}. Use bf16, or a lower learning rate")
    if member.step_s:  # its step time is known
        limit_s = run.patience_s + _longest_usual_step_s(settings, member)
        setting = "patience_s"
    else:  # it is still in its first steps, which may compile the model
        limit_s, setting = pause_limit_s, "max_held_s"
    if clocks.idle_s > fraction * limit_s:
        text = f"{name} has taken no step for {duration(clocks.idle_s)}"
        return Reason(code, f"{text}. {IF_NORMAL.format(setting)}")
    return None


def _why_not_merged(
    state: MethodState,
    settings: ProtocolSettings,
    run: RunSettings,
    member: Member,
    fraction: float = 1.0,
) -> Reason | None:
    """Check the timer `unmerged_s` against this fraction of its limit."""
    unmerged_s = state.clocks[member.name].unmerged_s
    limit_s = _unmerged_limit_s(state, settings, run, member)
    if _has_recent_merge(state, limit_s):
        # Merging works, but slow links may have made the rounds longer than `H` steps. So also
        # allow for missing rounds of the length that the links have recently needed.
        limit_s += _missed_rounds_s(state, settings, member, round_steps=state.needed_steps)
    if member.step_s and unmerged_s > fraction * limit_s:
        text = f"no work of {member.name} has been merged for {duration(unmerged_s)}"
        return Reason(STALLED, f"{text}. Check its link, and the syncer's log")
    return None


def _unmerged_limit_s(
    state: MethodState, settings: ProtocolSettings, run: RunSettings, member: Member
) -> float:
    """The usual limit of `unmerged_s`. It allows for several missed rounds and an upload.

    By default, with steps of 1 s: 1800 s, plus 4 rounds of 24 steps, plus 120 s.
    """
    missed_rounds_s = _missed_rounds_s(state, settings, member, round_steps=settings.H)
    slow_upload_s = run.fragment_timeout_s  # enough for the largest fragment at 1 MB/s
    return run.patience_s + missed_rounds_s + slow_upload_s


def _missed_rounds_s(
    state: MethodState, settings: ProtocolSettings, member: Member, round_steps: int
) -> float:
    """How long `MISSED_ROUNDS` rounds take, at the slower of the site's pace and the run's."""
    step_s = max(member.step_s, quorum_step_s(state, settings))
    return round_steps * (MISSED_ROUNDS * step_s)


def _has_recent_merge(state: MethodState, within_s: float) -> bool:
    """Whether any trusted site that isn't away has had work merged in the last `within_s`."""
    merged = (site for site in state.trusted() if site.tokens_in_all_merges and site.state != AWAY)
    return any(state.clocks[site.name].unmerged_s <= within_s for site in merged)


def long_pauses(state: MethodState, run: RunSettings) -> list[str]:
    """A warning for each site whose announced pause has lasted longer than `max_held_s`."""
    return [
        f"{member.name} has been busy with {member.report.busy} for over {duration(run.max_held_s)}"
        for member in state.trusted()
        if state.clocks[member.name].busy_s > run.max_held_s
    ]
