"""Logs that a site's training loop has ended by itself, without having been stopped by the run.

The end is stored with the site's *seat*, the numbered place in the run by which its work is counted
(`seats.LoopEnd`). What it means depends on `Length.loops_end_the_run`:

    true    a script's own loop runs to its end, which may set the run's length
    false   the run tells a trainer when to stop, so all that matters is whether it stopped earlier

The syncer hears of an end up to twice:

    the site reports that its loop is over    `record_loop_end`   unconfirmed: it may be an error
    the site's command exits successfully     `record_end`        confirmed

Both write a `finished` record. Nothing here changes the state: `seat_records.py` applies it.
"""

from __future__ import annotations

import json
from dataclasses import asdict, replace

from atoll.core.method.interface import MemberView, Recorder
from atoll.core.plans import Plan
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import INITIAL, TRAINING
from atoll.core.workload import loop_steps, shares
from atoll.core.workload.seats import LoopEnd
from atoll.core.workload.state import WorkloadState


def record_loop_end(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    member: MemberView,
    num_unsent_steps: int,
    out: Recorder,
) -> None:
    """Log that a script's own loop has ended. The end is unconfirmed, because the rest of the
    script may still fail.
    """
    if not state.length.loops_end_the_run(run):
        return
    steps = member.own_steps
    # A script may overwrite its weights after its loop, as with an EMA, and then can't send its
    # last round. If the loop has no planned length, leave those steps out of its length.
    if not state.plan_of(member).job.total_steps:
        steps -= min(num_unsent_steps, settings.H)
    record_end(state, settings, run, member.name, steps, out, is_confirmed=False)


def record_end(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    name: str,
    steps: int,
    out: Recorder,
    is_confirmed: bool,
) -> None:
    """Log that a site's loop ended after `steps` steps, unless the log already says so.

    `is_confirmed` means that the site's command has exited successfully.
    """
    seat = state.seats.of(name)  # its work is counted there, and not by its name
    if seat is None or name not in state.sites or state.view.phase not in (INITIAL, TRAINING):
        return
    confirms_end = is_confirmed and seat.end is not None and not seat.end.is_confirmed
    if state.sites[name].has_loop_ended and not confirms_end:
        return
    if state.length.loops_end_the_run(run):
        end = _end_to_keep(seat.end, loop_steps.end_of(state, run, name, steps, is_confirmed))
    else:  # the run counts a trainer's work itself, and only needs to know if it stopped early
        # A trainer that saw no gain because merging was paused hasn't really stopped early.
        absent = shares.absent_sites(state, settings, run)
        is_paused = any(_pauses_merging(state, site) for site in absent)
        is_early = _has_stopped_early(seat.plan, steps) and not is_paused
        end = LoopEnd(work=0.0, position=0, is_early=is_early, is_confirmed=True)
    fields = {"learner": name, "end": json.dumps(asdict(end))}
    if shares.is_non_iid(state, run):  # no other site can stand in for its data
        fields["is_needed"] = "yes"
    out.record("finished", fields, Reason("finished", f"{name}'s loop has ended"), wait=False)


def _end_to_keep(first: LoopEnd | None, new: LoopEnd) -> LoopEnd:
    """Which end counts if a loop has ended twice: the first, unless only the new loop ran fully."""
    if first is None or (first.is_early and not new.is_early):
        return new
    return replace(first, is_confirmed=first.is_confirmed or new.is_confirmed)


def _has_stopped_early(plan: Plan, steps: int) -> bool:
    """Whether a trainer chose to stop, as with early stopping, instead of running out of steps."""
    # Its length is the config's or the one that Atoll gave it, and it may have resumed part-way.
    own_lengths = plan.job.total_steps, plan.assignment.steps
    has_run_out = steps in own_lengths or plan.job.steps_done + steps in own_lengths
    are_lengths_known = all(own_lengths)
    always_runs_to_end = plan.job.ends_itself  # a script's own loop, rather than a trainer
    return are_lengths_known and not (always_runs_to_end or has_run_out)


def _pauses_merging(state: WorkloadState, absent: str) -> bool:
    """Whether merging is paused for this absent site. It isn't if that site also stopped early."""
    missing, seat = state.missing.get(absent), state.seats.of(absent)
    has_loop_ended = missing is not None and missing.wont_return and not missing.has_given_up
    if not has_loop_ended:
        return True
    return seat is not None and seat.end is not None and not seat.end.is_early
