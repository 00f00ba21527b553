"""Decides which fragment of the model is due to be merged, by counting the learners' steps.

To *call* a fragment is to ask the learners for their pseudo-gradients of it. `Rounds.call_due`
calls what `Schedule.pick` returns. Each of the P fragments is due again when the learners have
taken H steps since its last call. (`timing.py` may adjust H, and may delay a call that is due.)

Learners differ in speed. A merge needs K of them, so the K-th fastest sets the pace. With K = 2 and
learners that need 1 s, 2 s and 10 s per step, H = 8 means 16 s. The fastest has taken 16 steps by
then, and the slowest sends the one or two that it has. If the slowest set the pace, one bad machine
could stop the run. If a clock did, slow machines would merge after too few steps.

Calls are spread evenly over the H steps, so that the load is steady. With P = 4, H = 8 and a
look-ahead of 1 (the first calls go out a step early):

    step        1   3   5   7   9  11  13  15  17
    fragment    1   2   3   0   1   2   3   0   1

Calls always stay H / P steps apart, rounded down. Say that nothing could be merged for an hour, so
that all fragments are due at once. Without that spacing, every learner would send its whole model
in one burst, now and every H steps from then on. Instead, the most overdue fragment comes first,
and the others follow one by one.

**Each learner has a `Track`** with the step at which each fragment becomes due for it. After a
call, that is the learner's current step plus H. Steps of different learners are never compared, so
a learner can join at any time and start at 0.

**A learner that was away** may come back with 1,000 unreported steps. They would make everything
due at once, although the others have just merged. So for the calls that it missed, its steps count
from its first report after it returns.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from atoll.core.settings import ProtocolSettings


@dataclass(slots=True)
class Track:
    """The steps at which fragments become due for one learner. Lists are indexed by fragment."""

    step: int
    """The learner's last reported step."""
    is_trusted_live: bool
    """Whether the learner *counts*: only live, trusted learners have a say in what is due."""
    due_at_step: list[int]
    """The step from which each fragment is due."""
    due_after_return_steps: list[int]
    """For a fragment that was called while the learner didn't count: how many steps after the
    learner's next report the fragment becomes due. Otherwise 0.
    """
    gap_ends_at_step: int
    """The earliest step for the next call of any fragment. This keeps calls apart."""
    returning: bool = False
    """Whether the learner has just started to count, and hasn't reported a step since."""


@dataclass(slots=True)
class Schedule:
    """The tracks of all learners, and totals over them. Lists are indexed by fragment.

    Reports are very frequent, and most of them make nothing due. So the totals are updated
    incrementally, instead of being recounted for each report.
    """

    num_due: list[int]
    """For how many counting learners each fragment is due."""
    call_order: list[int]
    """The sequence number of each fragment's last call. The lowest is the most overdue, and a
    negative number means that the fragment hasn't been called yet.
    """
    sync_intervals: list[int]
    """Each fragment's current H, which grows during a run's first rounds."""
    num_past_gap: int = 0
    """How many counting learners have reached their `gap_ends_at_step`."""
    num_trusted_live: int = 0
    """How many learners count."""
    num_calls: int = 0
    """How many calls there have been, of all fragments together."""
    tracks: dict[str, Track] = field(default_factory=dict)
    """Each learner's track, by its name."""

    @staticmethod
    def of(settings: ProtocolSettings) -> Schedule:
        """Create the schedule of a new run."""
        # Order the fragments by the steps of their first calls. Such a step is at most H, so
        # subtracting 2 H makes all numbers negative.
        order = [
            settings.first_offset_steps(fragment) - 2 * settings.H for fragment in range(settings.P)
        ]
        first_interval_steps = settings.interval_steps(version=0)
        return Schedule(
            num_due=[0] * settings.P,
            call_order=order,
            sync_intervals=[first_interval_steps] * settings.P,
        )

    def add(self, name: str, step: int, settings: ProtocolSettings) -> None:
        """Add a learner that is at `step`. It doesn't count until `set_trusted_live` is called."""
        self.remove(name)
        due_at_step = []
        for fragment, sync_interval in enumerate(self.sync_intervals):
            if self.call_order[fragment] < 0:  # it hasn't been called yet
                due_at_step.append(
                    step + settings.first_offset_steps(fragment) - settings.look_ahead
                )
            else:
                due_at_step.append(step + sync_interval)
        self.tracks[name] = Track(
            step,
            is_trusted_live=False,
            due_at_step=due_at_step,
            due_after_return_steps=[0] * len(due_at_step),
            gap_ends_at_step=step,
        )

    def remove(self, name: str) -> None:
        """Remove a learner, if it has a track."""
        if name in self.tracks:
            self.set_trusted_live(name, False)
            del self.tracks[name]

    def set_trusted_live(self, name: str, is_trusted_live: bool) -> None:
        """Set whether a learner has a say in what is due."""
        track = self.tracks[name]
        if track.is_trusted_live != is_trusted_live:
            track.is_trusted_live = track.returning = is_trusted_live
            self.num_trusted_live += 1 if is_trusted_live else -1
            self._add_to_totals(track, 1 if is_trusted_live else -1)

    def _add_to_totals(self, track: Track, sign: int) -> None:
        """Add a track to `num_due` and `num_past_gap` (`sign` = 1), or take it out (-1)."""
        for index, due_step in enumerate(track.due_at_step):
            if track.step >= due_step:
                self.num_due[index] += sign
        if track.step >= track.gap_ends_at_step:
            self.num_past_gap += sign

    def report(self, name: str, step: int) -> bool:
        """Record that a learner is at `step`. Returns whether a fragment may have become due."""
        track = self.tracks[name]
        limits = (*track.due_at_step, track.gap_ends_at_step)
        has_reached_limit = any(track.step < limit <= step for limit in limits)
        changes_totals = track.is_trusted_live and (has_reached_limit or track.returning)
        if not changes_totals:
            track.step = step
            return False
        # Take the track out of the totals, update it, and put it back.
        self._add_to_totals(track, -1)
        track.step = step
        if track.returning:  # its first report after it was away
            track.returning = False
            for index, steps in enumerate(track.due_after_return_steps):
                if steps:  # it missed this call: count from now, and allow no call at this step
                    track.due_at_step[index] = step + steps
                    track.gap_ends_at_step = step + 1
            track.due_after_return_steps = [0] * len(track.due_after_return_steps)
        self._add_to_totals(track, 1)
        return True

    def pick(self, quorum: int, blocked: list[bool]) -> int | None:
        """The most overdue fragment that is due for `quorum` learners and not `blocked`, if any."""
        if self.num_past_gap < quorum:
            return None  # too few steps have passed since the previous call of any fragment
        due = [
            index
            for index, count in enumerate(self.num_due)
            if count >= quorum and not blocked[index]
        ]
        return min(due, key=lambda index: self.call_order[index], default=None)

    def called(self, index: int, sync_interval: int) -> None:
        """Record that a fragment was called. It is due again in `sync_interval` steps."""
        self.note_call_order(index, sync_interval)
        gap_steps = self._steps_to_next_call(sync_interval)
        self.num_due[index] = 0
        self.num_past_gap = 0 if gap_steps else self.num_trusted_live
        for track in self.tracks.values():
            track.due_at_step[index] = track.step + sync_interval
            # If its step may be outdated, `report` sets `due_at_step` again from a fresh one.
            is_step_current = track.is_trusted_live and not track.returning
            track.due_after_return_steps[index] = 0 if is_step_current else sync_interval
            track.gap_ends_at_step = track.step + gap_steps

    def _steps_to_next_call(self, interval: int) -> int:
        """The gap in steps after this call. With 8 fragments, an interval of 24 gives gaps of 3,
        and an interval of 6 gives gaps of 0, 1, 1, 1, 0, 1, 1, 1.
        """
        num_fragments = len(self.sync_intervals)
        if interval >= num_fragments:
            return interval // num_fragments
        this_call_step = self.num_calls * interval // num_fragments
        next_call_step = (self.num_calls + 1) * interval // num_fragments
        return next_call_step - this_call_step

    def note_call_order(self, index: int, sync_interval: int) -> None:
        """Make this the most recently called fragment, without touching the learners' tracks.

        This is all that can be restored of a call when its merge is replayed from the log.
        """
        self.num_calls += 1
        self.call_order[index] = self.num_calls
        self.sync_intervals[index] = sync_interval

    def restarted(self) -> None:
        """The syncer restarted. Only the order of the last calls is known, so spread the next ones
        over H steps in that order. With P = 4 and H = 8, they are due 2, 4, 6 and 8 steps after a
        learner's next report.
        """
        called = [index for index, number in enumerate(self.call_order) if number > 0]
        called.sort(key=lambda index: self.call_order[index])
        for name, track in self.tracks.items():
            self.set_trusted_live(name, False)
            for rank, index in enumerate(called, start=1):
                track.due_after_return_steps[index] = math.ceil(
                    self.sync_intervals[index] * rank / len(called)
                )
