"""Decides when the sites get new slices of each batch, and from which sample on.

If Atoll can't shorten a script's training loop, all sites draw the same batches, and each trains on
a *slice* of every batch (`slices.py`). A *seat* is a site's number in the run, and a *position*
counts samples in the order that all sites share. A `Slicing` fixes every seat's slice from one
position on. For example, with batches of 32: "from position 960, seat 0 takes 22, and seat 1 10".

`loop_seats.py` calls `reslice_if_needed` about once a second. It logs a new slicing in two cases:

- A site has joined or left, so the seats have changed.
- The sites' measured speeds show that other slices would be clearly faster (`_faster_slices`).

A new slicing begins beyond every batch that any site has drawn (`_first_undrawn`), so no sample is
dealt twice. `slice_sizes.py` computes how large its slices are.

Of each running site, this module reads its `member` (what it has reported), its `plan` (its batch
sizes), and its `life` (its present slice, and since when its steps with that slice are timed).
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import astuple, replace

from atoll.core.arithmetic import round_up
from atoll.core.batch_slices import BatchSlice
from atoll.core.method.interface import MemberView, Recorder
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings
from atoll.core.states import AWAY
from atoll.core.workload.slice_sizes import slices_by_seat, slowest_time
from atoll.core.workload.slices import next_slicing, position_of, work_left
from atoll.core.workload.state import Slicing, WorkloadState

FEWEST_STEPS = 3
"""A site's speed is only known after this many steps with its current slice."""
DELAY_STEPS = 4
"""A site's processes need up to this many steps to agree on a message from the syncer."""
CLEAR_GAIN = 1.1
"""New slices must make the slowest loop this many times as fast. A new batch shape may make a
script compile again.
"""
PAUSE_STEPS = 10
"""New slices must also gain more than a pause of this many steps could explain. A loop pauses
between epochs, and the timed steps may include such a pause at only one site.
"""


def reslice_if_needed(
    state: WorkloadState,
    settings: ProtocolSettings,
    members: Sequence[MemberView],
    reserved: Sequence[int],
    end_position: float,
    out: Recorder,
) -> None:
    """Log a new slicing if the seats have changed, or if their speeds call for other slices.

    `members` are the sites whose loops run, `reserved` are the seats kept for sites to come, and
    `end_position` is where the loops end.
    """
    if any(map(_may_be_training_unseen, members)):
        return  # nobody knows how far its loader has drawn
    by_seat = {state.sites[member.name].seat: member for member in members}
    seats = sorted([*by_seat, *reserved])
    plans = [state.plan_of(member) for member in members]

    # Seats count as equally fast until every one has been timed.
    sample_times_s = {seat: _sample_time_s(state, member) for seat, member in by_seat.items()}
    are_all_timed = not reserved and all(sample_times_s.values())
    if not are_all_timed:
        sample_times_s = dict.fromkeys(seats, 1.0)

    # A slicing has to begin where a batch begins at every site, whatever its batch size.
    batch_sizes = [plan.job.global_batch_size for plan in plans]
    alignment = math.lcm(*batch_sizes)
    first_sample = round_up(_first_undrawn(state, settings, members), alignment)
    period = min(batch_sizes)  # the pattern of slices repeats after this many samples

    # A stream that has resumed by itself can't number its batches, so its slice has to stay put.
    can_rotate = not any(state.life_of(member).has_resumed for member in members)
    nums_pairs = (plan.job.data.batch_size // 2 for plan in plans)
    num_rotations = math.gcd(*nums_pairs) if can_rotate else 1

    old = state.loops.slicings[-1] if state.loops.slicings else Slicing(0, period, {})
    old_seats = sorted(old.slices)
    if old_seats != seats or old.num_rotations != num_rotations:
        slices = slices_by_seat(seats, sample_times_s, plans)
    elif are_all_timed and (
        faster := _faster_slices(state, by_seat, sample_times_s, first_sample, end_position)
    ):
        slices = faster
    else:
        return

    # A seat that comes back first trains its backlog: the samples of its old slices that it has
    # missed. Meanwhile the seats that stayed divide the new batches, so all loops end together.
    staying = [seat for seat in seats if seat in old_seats]
    returning = [seat for seat in by_seat if seat not in old_seats]
    backlog = max((work_left(state, seat, end=first_sample) for seat in returning), default=0.0)
    has_staying_site = any(seat in by_seat for seat in staying)  # not only reserved seats
    new = Slicing(first_sample, period, slices, num_rotations)
    if backlog and has_staying_site:
        # Each staying seat trains about as many samples as the backlog has, in whole batches.
        caught_up_at = first_sample + math.ceil(backlog * len(staying) / alignment) * alignment
        meanwhile = replace(new, slices=slices_by_seat(staying, sample_times_s, plans))
        _record(state, [meanwhile, replace(new, first_sample=caught_up_at)], out)
    else:
        _record(state, [new], out)


def _may_be_training_unseen(member: MemberView) -> bool:
    """Whether a site is out of contact, after it has reported at least once."""
    return member.state == AWAY and member.report.number > 0


def _record(state: WorkloadState, slicings: Sequence[Slicing], out: Recorder) -> None:
    """Log new slicings, and tell all sites. `seat_records.py` applies the record."""
    encoded = json.dumps([astuple(each) for each in slicings])
    reason = Reason("slices", f"new slices from position {slicings[0].first_sample}")
    out.record("slices", {"divisions": encoded}, reason, wait=False)
    out.notify(state.view.roster.members)


def _faster_slices(
    state: WorkloadState,
    by_seat: dict[int, MemberView],
    sample_times_s: dict[int, float],
    first_sample: int,
    end_position: float,
) -> dict[int, BatchSlice] | None:
    """New slices for the same seats from `first_sample` on; None unless they are clearly faster.

    A slow site is behind by then, so it gets less than its speed suggests, and all loops end
    together.
    """
    old, seats = state.loops.slicings[-1].slices, sorted(by_seat)
    have_all_adopted = all(state.life_of(by_seat[seat]).batch_slice == old[seat] for seat in seats)
    if not have_all_adopted or first_sample >= end_position:
        return None
    members = by_seat.values()
    plans = [state.plan_of(member) for member in members]

    # First, the speeds alone must justify a change. The fewer steps were timed, the more a pause
    # may have distorted them, and the larger the gain has to be. After 10 timed steps, a pause of
    # 10 makes one of two equal sites seem half as fast, and new slices seem 1.5 times as fast.
    num_timed = min(member.step - state.life_of(member).timing_from_step for member in members)
    min_gain = max(CLEAR_GAIN, 1 + PAUSE_STEPS / num_timed / 2)
    by_speed = slices_by_seat(seats, sample_times_s, plans)
    if slowest_time(old, sample_times_s) < min_gain * slowest_time(by_speed, sample_times_s):
        return None

    # Second, the gain must remain with each seat's backlog: its samples before `first_sample`, as
    # a fraction of all samples after it.
    remaining = end_position - first_sample
    backlogs = {seat: work_left(state, seat, end=first_sample) / remaining for seat in seats}
    new = slices_by_seat(seats, sample_times_s, plans, backlogs)
    old_time = slowest_time(old, sample_times_s, backlogs)
    new_time = slowest_time(new, sample_times_s, backlogs)
    return None if old_time < CLEAR_GAIN * new_time else new


def _first_undrawn(
    state: WorkloadState, settings: ProtocolSettings, members: Sequence[MemberView]
) -> int:
    """A position that no loader will have reached before it hears of a new slicing."""
    if not state.loops.slicings:
        return 0
    positions = [position_of(state, seat) for seat in state.seats.taken]
    loop_ends = [taken.end for taken in state.seats.taken.values()]  # None if it hasn't ended
    positions += [loop_end.position for loop_end in loop_ends if loop_end]
    for member in members:
        seat = state.sites[member.name].seat
        if next_slicing(state, seat) is None:  # it has no slices to draw
            continue
        # Its loader has prefetched, and goes on drawing until the next heartbeat has been applied.
        loop_progress = member.report.received.progress  # None until its first step
        drawn = max(loop_progress.drawn if loop_progress else 0, position_of(state, seat))
        steps_per_heartbeat = settings.beat_s / member.step_s if member.step_s else 0
        step_samples = state.length.step_work_of(state.plan_of(member))
        positions.append(drawn + math.ceil(DELAY_STEPS + steps_per_heartbeat) * step_samples)
    return max(positions)


def _sample_time_s(state: WorkloadState, member: MemberView) -> float:
    """How long a sample takes at this site, up to a factor; 0 if its steps aren't timed yet."""
    life = state.life_of(member)
    num_steps = member.step - life.timing_from_step
    last_step_at_s = member.stepped_s
    has_time_passed = last_step_at_s > life.timing_from_s
    if num_steps < FEWEST_STEPS or not has_time_passed or member.has_stopped:
        return 0.0
    whole_step_samples = state.plan_of(member).assignment.step_size
    step_samples = whole_step_samples * life.batch_slice.size  # `size` is a fraction of the batch
    return (last_step_at_s - life.timing_from_s) / num_steps / step_samples
