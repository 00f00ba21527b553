"""Says why a run merges nothing at the moment, and what a fragment waits for, for display.

A *pause* resolves by itself, and is plain text. A *wait* may need the user, so it is a `Problem`,
which each client can word for its own user. `pause_or_wait` takes the first case that applies:

    pause   too few sites are live, but only because some evaluate or save
    wait    the run is suspended, has ended, or is finishing
    wait    only guests (untrusted sites) are live
    wait    the run has no initial weights yet
    wait    the run is *idle*: no site adds to the model until certain others arrive
    wait    all training loops have ended, or too few sites are live
    pause   a site's link is being measured

`fragment_activity` describes a single fragment: a part of the model that is merged by itself.
"""

from __future__ import annotations

from atoll.core import problems
from atoll.core.events import NEVER
from atoll.core.method import ending, intervals
from atoll.core.method.fragment import Fragment
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import FINISHING, INITIAL, TRAINING
from atoll.core.syncer.state import SyncerState
from atoll.core.wording import enumerated
from atoll.core.workload import shares, verdict


def pause_or_wait(
    state: SyncerState, settings: ProtocolSettings, run: RunSettings
) -> tuple[str, problems.Problem | None]:
    """The status's `pause` and `waiting`: why nothing is merged. At most one of them is set."""
    pause = _evaluation_pause(state, settings)
    if pause:
        return pause, None
    waiting = _why_waiting(state, settings, run)
    if not waiting and intervals.are_calls_paused(state):
        who = enumerated(state.sites_being_measured)
        return f"merging pauses until the link of {who} has been measured", None
    return "", waiting


def _evaluation_pause(state: SyncerState, settings: ProtocolSettings) -> str:
    """A note if merging is paused only because learners are evaluating or saving."""
    num_live = len(state.trusted_live())
    pausing = state.pausing()  # the names of the trusted sites that evaluate or save
    needs_pausing_sites = num_live < settings.quorum <= num_live + len(pausing)
    if state.phase != TRAINING or not needs_pausing_sites:
        return ""
    return f"no merges while sites evaluate or save: {enumerated(pausing)}"


def _why_waiting(
    state: SyncerState, settings: ProtocolSettings, run: RunSettings
) -> problems.Problem | None:
    """The first wait that applies. `SameForAll` wraps a text that every client shows unchanged."""
    if state.phase == SUSPENDED:
        return problems.SiteSuspended(state.why)
    if state.phase == ENDED:
        return problems.SameForAll(f"the run has ended: {state.why}")
    if state.phase == FINISHING:
        return problems.SameForAll(_finishing_text(state, settings, run))
    if state.roster.live() and not state.trusted_live():
        return problems.SameForAll(
            "only guests are live, and their work is only merged with that of a trusted site: "
            "start one with run.invite, or with an invite for `--role trusted`"
        )
    if state.phase == INITIAL:
        return problems.SameForAll(_initial_weights_text(state))
    is_idle = state.workload.idle_since_s != NEVER
    if is_idle:
        return _why_idle(state, settings, run)
    return _why_too_few_sites(state, settings)


def _finishing_text(state: SyncerState, settings: ProtocolSettings, run: RunSettings) -> str:
    """What a run that is ending still waits for: the last steps, or the last merges."""
    # `steps_ahead` is how many more steps a site takes before it can stop.
    stepping = [member.name for member in state.trusted_live() if member.report.steps_ahead]
    if stepping:
        return f"the last steps are under way at {enumerated(stepping)}"
    num_done = len([fragment for fragment in state.fragments if fragment.final])
    text = f"{state.why}; merging the last work, {num_done} of {len(state.fragments)} parts done"
    for fragment in state.fragments:
        if fragment.in_last_round and not fragment.final:
            name = ending.awaited(state, settings, run, fragment)
            return f"{text}, waiting for {name}" if name else text
    return text


def _initial_weights_text(state: SyncerState) -> str:
    """Which sites are sending the initial weights (version 0), and how much has been saved."""
    num_saved = len([fragment for fragment in state.fragments if fragment.version >= 0])
    ready = f"{num_saved} of {len(state.fragments)} fragments are saved"
    is_any_site_asked = state.initialiser_life != 0
    if not is_any_site_asked:
        return f"waiting for a site to send the initial weights: {ready}"
    members = state.roster.everybody()
    senders = [member.name for member in members if state.is_asked_for_initial(member)]
    verb = "are" if len(senders) > 1 else "is"
    text = f"{enumerated(senders)} {verb} sending the initial weights"
    is_training = any(member.step for member in members)
    return f"{text}: {ready}" + ("; training has started" if is_training else "")


def _why_idle(
    state: SyncerState, settings: ProtocolSettings, run: RunSettings
) -> problems.Problem | None:
    """While no site adds to the model: which sites the run waits for, and for how long."""
    names = verdict.awaited_now(state.workload, settings, run)
    if not names:
        return None
    suspends_at_s = state.workload.idle_since_s + run.max_held_s
    # If sites have different data (non-IID), the message offers to go on without the first one.
    can_remove = names[0] in state.workload.sites and shares.is_non_iid(state.workload, run)
    return problems.SitesAwaited(
        sites=tuple(names),
        left_s=max(0.0, suspends_at_s - state.now_s),
        is_merging_paused=state.workload.merging_paused_since_s != NEVER,
        can_remove=can_remove,
    )


def _why_too_few_sites(state: SyncerState, settings: ProtocolSettings) -> problems.Problem | None:
    """A problem if every site has left for good, or too few are live for a merge."""
    has_any_joined = bool(state.processes)  # it has each site's most recent process
    have_all_left = has_any_joined and not state.roster.everybody()
    if have_all_left and not state.workload.missing:  # a missing site is expected back
        return problems.AllLoopsEnded()
    num_live = len(state.trusted_live())
    can_merge_with_fewer = settings.on_quorum_loss != "wait" and num_live > 0
    if num_live < settings.quorum and not can_merge_with_fewer:
        too_few = f"{num_live} of {settings.quorum} required sites are live"
        return problems.SameForAll(too_few if num_live else "no site is live")
    return None


def fragment_activity(fragment: Fragment, state: SyncerState) -> str:
    """What a fragment's round (which collects work) or merge is doing; empty between rounds."""
    round, merge = fragment.round, fragment.merge
    if round is not None:
        progress = round.why(state.now_s)  # such as "2 of 3 sites have sent their work"
        left_s = max(0.0, round.closes_at_s() - state.now_s)
        who = enumerated(sorted(round.missing)) or "learners"
        return f"{progress}; waiting up to {left_s:.0f} s more for {who}"
    if merge is not None:
        retry_in_s = fragment.retry_at_s - state.now_s
        has_failed = retry_in_s < NEVER  # `NEVER` is infinity
        retry = f" failed; retrying in {retry_in_s:.0f} s" if has_failed else ""
        who = enumerated([term.learner for term in merge.terms])
        return f"merging work from {who}{retry}"
    return "finished" if fragment.final else ""
