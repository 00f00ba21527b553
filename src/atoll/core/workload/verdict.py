"""Decides when a run ends, and whether it is then complete, suspended or incomplete.

Ending takes two steps. `why_stop` gives a cause for beginning to end. The syncer then merges the
remaining work, and `judge` picks the outcome by whether enough of the run's length is merged
(`is_enough`):

    cause          meaning                         enough is merged   otherwise
    trained        all is trained                  complete           it trains on: work was lost
    stopped        `atoll down`, or a limit        complete           incomplete
    nobody_left    all have finished or given up   complete           suspended
    site_missing   sites have waited for another   complete           suspended
    stalled        no site's work counts           complete           suspended

The causes `stopped` and `stalled` come from `core/method/`, and not from `why_stop`. *Enough* is
nearly all of the length (`tolerance.ENOUGH`).

The user can continue a suspended run by starting the sites again. If that can't help, because all
loops have ended and have no work left, the run is incomplete instead. docs/reference/outcomes.md
lists what users are promised.

A site runs either a *trainer*, which the run stops, or a *plain loop*, which runs to its own end.
Work is counted by *seat*: a site's numbered place in the run, which a replacement site inherits.
"""

from __future__ import annotations

import math

from atoll.core.events import NEVER
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, Ending, Stop
from atoll.core.wording import duration, enumerated
from atoll.core.workload import arrivals, late_data, ledger, loop_lengths, loops, shares
from atoll.core.workload.amounts import Amounts
from atoll.core.workload.seats import Seat
from atoll.core.workload.state import WorkloadState
from atoll.core.workload.tolerance import ENOUGH

ALL_TRAINED = "it has reached its full length"
ALL_FINISHED = "the training loops have ended by themselves"


def why_stop(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> Stop | None:
    """Why the run has to begin to end now; None if it goes on.

    This also updates `state.idle_since_s`, the time since when sites have been kept waiting while
    none adds to the model. It is `NEVER` if that isn't so.
    """
    if state.is_trained:
        return Stop("trained", ALL_TRAINED)
    has_loop_ended = any(seat.end for seat in state.seats.taken.values())
    # Merging pauses while some non-IID data is far behind or absent. Only absent data matters here.
    lacks_data = state.is_merging_paused and bool(shares.absent_sites(state, settings, run))
    # A *resting* site has trained all that its data needs.
    is_any_resting = any(state.view.roster.present(name) for name in state.resting)
    is_any_waiting = has_loop_ended or lacks_data or is_any_resting
    # The sites that could add to the model, though perhaps only once their links are back.
    not_resting = [member for member in state.view.trusted() if member.name not in state.resting]
    contributors = [] if lacks_data else not_resting

    # 1. The run goes on if a site is training (`AWAY` is disconnected or silent). It also goes on
    # if no site is kept waiting or has failed permanently, because then they may all come back. And
    # it goes on while the rest of its length is kept for a late site's data.
    is_any_training = any(member.state != AWAY for member in contributors)
    may_all_return = not (is_any_waiting or state.given_up)
    if is_any_training or may_all_return or late_data.is_second_half_reserved(state, settings, run):
        state.idle_since_s = NEVER
        return None

    # 2. Nobody is training. The run ends if it is nearly all trained, or if nobody can come.
    if not contributors and is_enough(state, settings, run, is_final=False):
        return Stop("trained", ALL_FINISHED if has_loop_ended else ALL_TRAINED)
    disconnected = [member.name for member in contributors]  # after step 1, they are all `AWAY`
    awaited = _sites_that_may_come(state, settings, run, is_paused=lacks_data) or disconnected
    if not awaited:
        if names := sorted(state.given_up):
            return Stop("nobody_left", f"the command has failed permanently at {enumerated(names)}")
        return Stop("nobody_left", ALL_FINISHED)

    # 3. Some site may still come. If other sites are kept waiting, it has `max_held_s` to do so.
    # `NEVER` is infinity, so `min` keeps the time at which the waiting began.
    state.idle_since_s = min(state.idle_since_s, state.view.now_s) if is_any_waiting else NEVER
    if state.view.now_s < state.idle_since_s + run.max_held_s:
        return None
    waited = duration(run.max_held_s)
    return Stop("site_missing", f"it has waited {waited} for {enumerated(awaited)}")


def awaited_now(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> list[str]:
    """The sites that the others are waiting for, while none adds to the model."""
    if state.idle_since_s == NEVER:
        return []
    return _sites_that_may_come(state, settings, run, is_paused=state.is_merging_paused)


def _sites_that_may_come(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, is_paused: bool
) -> list[str]:
    """The sites that aren't here, but may still come and train. With `is_paused`, only those that
    might end the pause in merging.
    """
    # Every site that the run knows of or expects. These lists overlap.
    known = [
        *(seat.site for seat in state.seats.taken.values() if seat.site),  # joined, and not removed
        *(name for name in state.missing if name not in state.view.guests),  # trusted, and lost
        *state.listed,  # started by `atoll up`
        *arrivals.never_joined(state, settings.M),  # M is the number of sites that the run expects
    ]
    names = []
    for name in dict.fromkeys(known):
        member, site = state.view.roster.present(name), state.sites.get(name)
        is_here = member is not None and member.state != AWAY
        is_done = name in state.given_up or (site is not None and site.has_loop_ended)
        if not (is_here or is_done):
            names.append(name)
    if not is_paused:
        return names
    # A site whose data is already at a present site wouldn't end the pause. One that isn't in
    # `state.sites` has never joined, so its data may be the absent data.
    absent = shares.absent_sites(state, settings, run)
    return [name for name in names if name not in state.sites or name in absent]


def next_deadline_s(state: WorkloadState, run: RunSettings) -> float:
    """When an idle run stops waiting for its missing sites; `NEVER` if that isn't in the future."""
    until_s = state.idle_since_s + run.max_held_s
    return until_s if until_s > state.view.now_s else NEVER


def judge(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, stop: Stop, may_retry: bool
) -> Ending | None:
    """The run's outcome after its last merge. None if it has to make up for lost work.

    `may_retry` says whether the run may go back to training.
    """
    if is_enough(state, settings, run, is_final=True):
        return Ending("complete", stop.why if stop.cause in ("trained", "stopped") else ALL_TRAINED)
    match stop.cause:
        case "stopped":
            return Ending("incomplete", stop.why)
        case "trained" if may_retry:
            return None
        case "trained":
            why = "the sites' last work doesn't reach the model. Check their links"
            return Ending("suspended", why)
        case "nobody_left" if state.given_up:
            return Ending("suspended", f"{stop.why}. Fix the error that its log shows")
        case "nobody_left" if not loops.kind_of(state, run):
            # The sites run trainers, or the user has set the length.
            return Ending("incomplete", f"{stop.why}, before the run's length was trained")
        case "nobody_left" if not loops.seats_owing_work(state, settings, run):
            return Ending("incomplete", f"{stop.why}, but some of their work isn't in the model")
        case "nobody_left":
            why = f"{stop.why}, but some of their work is undone, or isn't in the model"
            return Ending("suspended", why)
        case "site_missing":
            fix = "If it may take longer to come, raise max_held_s under [run]"
            return Ending("suspended", f"{stop.why}. {fix}")
        case "stalled":
            return Ending("suspended", stop.why)


def is_enough(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, *, is_final: bool
) -> bool:
    """Whether the run has `ENOUGH` (95%) of the work that is due, or its trainers stopped early.

    The run's whole length is due. A dataset may also have an amount of its own, such as its epochs.
    If `is_final`, only merged work counts. Otherwise work that is expected to be merged counts too.
    """
    counted, taken = ledger.count(state, settings, run), state.seats.taken
    if counted.unseen:  # expected sites that have data of their own, but have never joined
        return False
    early_seats = {number for number, seat in taken.items() if _has_stopped_early(state, run, seat)}
    # A site that is missing might have trained on, so an early stop excuses nothing without it.
    if state.given_up or _sites_that_may_come(state, settings, run, is_paused=False):
        early_seats = set()
        if loop_lengths.have_stopped_early(state):
            return False
    # With non-IID data, the other sites can't train on without the data of a site that stopped.
    if early_seats and shares.is_non_iid(state, run):
        return True

    def has_enough(amounts: Amounts) -> bool:
        work = amounts.merged if is_final else amounts.trained
        # Forgive one step per seat: its last step may be lost, or may not fit into the length.
        numbers = amounts.seats or tuple(taken)  # the whole run's amounts list no seats
        forgiven = math.fsum(_step_size_of(state, run, taken[number]) for number in numbers)
        return min(work, amounts.due) > 0 and work + forgiven >= ENOUGH * amounts.due

    # One machine would have stopped early too. So a trainer that did excuses its own dataset and
    # the total, but not the other datasets.
    required = [dataset for dataset in counted.datasets if early_seats.isdisjoint(dataset.seats)]
    if not early_seats:
        required.append(counted.whole)
    return all(map(has_enough, required))


def _step_size_of(state: WorkloadState, run: RunSettings, seat: Seat) -> float:
    """The work in one step of this seat, in the length's unit. Slices add up to one step."""
    if run.unit == "tokens":
        return state.view.usual_step.tokens
    num_slices = len(state.seats.taken) if loops.kind_of(state, run) == "sliced" else 1
    return state.length.step_work_of(seat.plan) / num_slices


def _has_stopped_early(state: WorkloadState, run: RunSettings, seat: Seat) -> bool:
    """Whether the seat's trainer stopped early. A plain loop's early end changes what is due."""
    return seat.end is not None and seat.end.is_early and not state.length.loops_end_the_run(run)
