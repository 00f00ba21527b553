"""Says why a run merges nothing at the moment, and what a fragment waits for, for display.

A *pause* resolves by itself, and is plain text. A *wait* may need the user, so it is a `Problem`,
which each client can word for its own user. `pause_or_wait` tells these cases apart:

    pause   too few sites are live, but only because some evaluate or save
    wait    the run is suspended, has ended, is finishing or has no initial weights yet
    wait    only guests (untrusted sites) are live, all loops have ended, or too few sites are live
    wait    the run is *idle*: no site adds to the model until certain others arrive
    pause   a site's link is being measured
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
    if state.phase == SUSPENDED:
        return "", problems.SiteSuspended(state.why)
    waiting = _why_no_progress(state, settings, run) or _why_idle(state, settings, run)
    if not waiting and intervals.are_calls_paused(state):
        who = enumerated(state.sites_being_measured)
        return f"merging pauses until the link of {who} has been measured", None
    return "", waiting


def _evaluation_pause(state: SyncerState, settings: ProtocolSettings) -> str:
    """A note if merging is paused only because learners are evaluating or saving."""
    num_live, pausing = len(state.trusted_live()), state.pausing()
    needs_pausing_sites = num_live < settings.quorum <= num_live + len(pausing)
    if state.phase != TRAINING or not needs_pausing_sites:
        return ""
    return f"no merges while sites evaluate or save: {enumerated(pausing)}"


def _why_no_progress(
    state: SyncerState, settings: ProtocolSettings, run: RunSettings
) -> problems.Problem | None:
    """Why the run isn't training: because of its phase, or because too few sites are live."""
    if text := _phase_text(state, settings, run):
        return problems.SameForAll(text)
    is_idle = state.workload.idle_since_s != NEVER
    if is_idle:
        return None  # `_why_idle` says more: it names the awaited sites
    has_any_joined = bool(state.processes)
    if has_any_joined and not state.roster.everybody() and not state.workload.missing:
        return problems.AllLoopsEnded()
    num_live = len(state.trusted_live())
    if num_live < settings.quorum and (settings.on_quorum_loss == "wait" or not num_live):
        return problems.SameForAll(f"{num_live} of {settings.quorum} required sites are live")
    return None


def _phase_text(state: SyncerState, settings: ProtocolSettings, run: RunSettings) -> str:
    """What the run waits for before or after its training, or while only guests are live."""
    if state.phase == ENDED:
        return f"the run has ended: {state.why}"
    if state.phase == FINISHING:
        return _finishing_text(state, settings, run)
    if state.roster.live() and not state.trusted_live():
        return (
            "only guests are live, and their work is only merged with that of a trusted site: "
            "start one with run.invite, or with an invite for `--role trusted`"
        )
    if state.phase == INITIAL:
        num_saved = len([fragment for fragment in state.fragments if fragment.version >= 0])
        ready = f"{num_saved} of {len(state.fragments)} fragments are saved"
        if not state.initialiser_life:  # no site has been asked for them yet
            return f"waiting for a site to send the initial weights: {ready}"
        names = [
            member.name for member in state.roster.everybody() if state.is_asked_for_initial(member)
        ]
        verb = "are" if len(names) > 1 else "is"
        text = f"{enumerated(names)} {verb} sending the initial weights"
        is_training = any(member.step for member in state.roster.everybody())
        return f"{text}: {ready}" + ("; training has begun" if is_training else "")
    return ""


def _finishing_text(state: SyncerState, settings: ProtocolSettings, run: RunSettings) -> str:
    """What a run that is ending still waits for: the last steps, or the last merges."""
    stepping = [member.name for member in state.trusted_live() if member.report.steps_ahead]
    if stepping:
        return f"the last steps are under way at {enumerated(stepping)}"
    num_final = len([fragment for fragment in state.fragments if fragment.final])
    text = f"{state.why}; merging the last work, {num_final} of {len(state.fragments)} parts done"
    for fragment in state.fragments:
        if fragment.in_last_round and not fragment.final:
            name = ending.awaited(state, settings, run, fragment)
            return f"{text}, waiting for {name}" if name else text
    return text


def _why_idle(
    state: SyncerState, settings: ProtocolSettings, run: RunSettings
) -> problems.Problem | None:
    """While no site adds to the model: which sites the run waits for, and for how long."""
    names = verdict.awaited_now(state.workload, settings, run)
    if not names:
        return None
    left_s = max(0.0, state.workload.idle_since_s + run.max_held_s - state.now_s)
    return problems.SitesAwaited(
        tuple(names),
        left_s,
        is_merging_paused=state.workload.merging_paused_since_s != NEVER,
        can_remove=names[0] in state.workload.sites and shares.is_non_iid(state.workload, run),
    )


def fragment_activity(fragment: Fragment, state: SyncerState) -> str:
    """What a fragment's open round or merge is doing; empty between two rounds."""
    round, merge = fragment.round, fragment.merge
    if round is not None:
        why = round.why(state.now_s)
        left_s = max(0.0, round.closes_at_s() - state.now_s)
        who = enumerated(sorted(round.missing)) or "learners"
        return f"{why}; waiting up to {left_s:.0f} s more for {who}"
    if merge is not None:
        retry_in_s = fragment.retry_at_s - state.now_s
        retry = f" failed; retrying in {retry_in_s:.0f} s" if retry_in_s < NEVER else ""
        who = enumerated([term.learner for term in merge.terms])
        return f"merging work from {who}{retry}"
    return "finished" if fragment.final else ""
