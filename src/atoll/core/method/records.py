"""Applies the method's records to its state.

A *record* is a decision in the run's log (`journal.py`), with a kind and some string fields. The
same code applies it live and after a restart. A *life* lasts from when a learner joins until it
leaves, and its *incarnation* is its number.

    kind          meaning                            fields that are read here
    incarnation   a learner has joined               learner, process, incarnation, guest
    departed      a life has ended                   learner, incarnation, tokens, step, code
    phase         the run has entered a new phase    phase, why, budget, outcome, cause
    listed        `atoll up` has started the sites

`guest` is only present for an untrusted learner. `code` says how a life has ended, and `budget` is
the run's length. The optional `cause` says why the run is ending, and `outcome` whether it has
trained enough. A *member* is the state's entry for a learner's current life.

`workload/records.py` also sees every record, and `versions.py` applies the entries of merges.
"""

from __future__ import annotations

from typing import cast

from atoll.core.bounded import remember
from atoll.core.ids import digest_of_weights
from atoll.core.method.roster import new_member
from atoll.core.method.state import Clocks, MethodState, process_key
from atoll.core.reasons import SUSPENDED
from atoll.core.settings import ProtocolSettings
from atoll.core.states import FINISHING, INITIAL, LEFT, TRAINING, Cause, Outcome, Stop


def apply_record(
    state: MethodState, kind: str, fields: dict[str, str], settings: ProtocolSettings
) -> None:
    """Apply a record to the state."""
    match kind:
        case "incarnation":
            _begin_life(state, fields, settings)
        case "departed":
            _end_life(state, fields)
        case "phase":
            _set_phase(state, fields)
        case "listed":  # `atoll up` has started the sites again
            _forget_why_sites_were_stopped(state)


def _forget_why_sites_were_stopped(state: MethodState) -> None:
    """Clear the problem for which all sites were stopped at the run's start, if there was one."""
    state.stopped_why = state.stopped_problem = ""


def _mark_replaced(state: MethodState, name: str, process: str, incarnation: int) -> None:
    """Keep a process from joining again, because a newer one has taken over its name."""
    remember(state.replaced, process_key(name, process), incarnation)


def _begin_life(state: MethodState, fields: dict[str, str], settings: ProtocolSettings) -> None:
    """Add a member for a learner that has joined, in place of any older life under its name.

    A site keeps its name when it is restarted, but its `process` changes. `remember(d, key, value)`
    is `d[key] = value` with a limit on the size of `d`.
    """
    name, process = fields["learner"], fields["process"]
    incarnation = int(fields["incarnation"])
    state.incarnation = max(state.incarnation, incarnation)  # the newest life of any learner
    if state.joining_processes.get(name) == process:  # it was waiting for this record
        del state.joining_processes[name]
    old = state.roster.members.get(name)
    if old is not None and old.incarnation > incarnation:  # a newer life has begun already
        _mark_replaced(state, name, process, incarnation)
        return

    # The site may have been refused before, for having seen a newer copy of the run than ours.
    state.from_newer_copy.pop(name, None)
    _forget_why_sites_were_stopped(state)

    member = new_member(name, process, incarnation, num_fragments=settings.P)
    member.life_began_s = state.now_s
    if old is not None:
        state.forget(old)
        member.first_joined_s = old.first_joined_s
    previous_process = state.processes.get(name)
    if previous_process is None:  # the run has never seen this site
        member.first_joined_s = state.new_site_s = state.now_s
    elif previous_process != process:  # the site was restarted: its old process can't rejoin
        _mark_replaced(state, name, previous_process, incarnation)
    remember(state.processes, name, process)

    # Only trusted sites have `Clocks`, the timers that detect a stall. They keep running if the
    # same process rejoins, and are removed if a guest takes over a trusted site's old name.
    old_clocks = state.clocks.pop(name, Clocks())
    if "guest" not in fields:
        remember(state.clocks, name, old_clocks if previous_process == process else Clocks())
    state.roster.members[name] = member
    state.schedule.add(name, step=0, settings=settings)


def _end_life(state: MethodState, fields: dict[str, str]) -> None:
    """Remove a member. A member that left on purpose stays until its uploads are merged."""
    member = state.roster.current(fields["learner"], int(fields["incarnation"]))
    if member is None:
        return
    state.update_trained_tokens(member, int(fields["tokens"]), int(fields["step"]))
    if fields["code"] == LEFT:
        member.state = LEFT
        member.connected = False
        state.schedule.remove(member.name)
    else:
        state.forget(member)


def _set_phase(state: MethodState, fields: dict[str, str]) -> None:
    """Enter a new phase. If the run goes back to training, undo the state of its ending."""
    old_phase, new_phase = state.phase, fields["phase"]
    # In the phase INITIAL, the run collects its initial weights. A suspension only interrupts that.
    if old_phase == INITIAL and new_phase != SUSPENDED:
        state.new_site_s = state.now_s  # the wait for more sites counts from here
        # Nothing is merged before this record, so the digests are those of the initial weights.
        # If the run ends instead of training, those weights may be incomplete.
        digest = digest_of_weights(fragment.digest for fragment in state.fragments)
        state.initial_digest = digest if new_phase == TRAINING else ""
    state.phase, state.why = new_phase, fields["why"]
    state.length_at_phase_start = int(fields["budget"])
    state.outcome = cast(Outcome | None, fields.get("outcome"))
    if "cause" in fields:
        state.stop = Stop(cast(Cause, fields["cause"]), state.why)
    if new_phase == FINISHING:
        state.finishing_s = state.now_s  # the sites are told to stop now
    if state.proposed_phase == new_phase:  # it was only proposed until its record was on disk
        state.proposed_phase = ""
    # From any later phase (finishing, suspended or ended), these two mean that the run continues.
    if old_phase != INITIAL and new_phase in (INITIAL, TRAINING):
        _undo_ending(state)


def _undo_ending(state: MethodState) -> None:
    """Clear the decision to stop, and what followed from it."""
    state.stop = None
    state.is_resumed = False  # the user's request to resume is fulfilled
    for fragment in state.fragments:
        fragment.in_last_round = fragment.final = False
