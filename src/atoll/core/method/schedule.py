"""Which fragment is due. This depends on step counts, never on a clock.

A fragment is due again when the learners have taken H steps since its last call. Learners differ in
speed. A merge needs K of them, so the K-th fastest sets the pace. With K = 2 and learners that need
1 s, 2 s and 10 s per step, H = 8 means 16 s. The fastest has taken 16 steps by then, and the
slowest sends the one or two that it has. If the slowest set the pace, one bad machine could stop
the run. If a clock did, slow machines would merge after too few steps.

Calls are spread evenly over the H steps, so that the load is steady. With P = 4, H = 8 and a
look-ahead of 1 (the first calls go out a step early):

    step        1   3   5   7   9  11  13  15  17
    fragment    1   2   3   0   1   2   3   0   1

Calls stay H / P steps apart, rounded down. Say that nothing could be merged for an hour. Then all
fragments are due at once. Without that spacing every learner would send its whole model in one
burst, now and in every later sync interval. Instead the fragment with the oldest call comes first,
and the others follow one by one.

`timing.py` sets each sync interval, and may hold back a call that is due. Guests never count.

**Each learner has a `Track`** with the step at which it makes each fragment due. After a call that
is the learner's current step plus H. Steps of different learners are never compared, so a learner
can join at any time and start at 0.

**A learner that was away** may come back with 1,000 unreported steps. They would make everything
due at once, although the others have just merged. So for calls that it missed, its steps count from
its first report after it returns (`missed`).

Reports are by far the most frequent event, and most of them make nothing due. So `num_due` and
`num_apart` are kept up to date instead of being counted each time.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from atoll.core.settings import ProtocolSettings


@dataclass(slots=True)
class Track:
    """The steps at which each fragment becomes due for one learner.

    Fragment `index` is due from step `thresholds[index]` onwards. `apart_at` is the earliest step
    for the next call of any fragment. If a fragment was called while the learner was away, it
    becomes due `missed[index]` steps after the learner's next report. `returning` is true until
    that report arrives.
    """

    step: int
    counts: bool
    thresholds: list[int]
    missed: list[int]
    apart_at: int
    returning: bool = False


@dataclass(slots=True)
class Schedule:
    """The tracks of all learners, and counts over them. Lists are indexed by fragment.

    `num_due` counts the learners for which each fragment is due. `num_apart` counts the learners
    that have reached their `apart_at`, and `num_counted` the live ones. `call_order` is the
    sequence number of each fragment's last call, so the lowest is the most overdue (negative means
    not called yet). `sync_intervals` is each fragment's current H, which grows during a run's first
    rounds.
    """

    num_due: list[int]
    call_order: list[int]
    sync_intervals: list[int]
    num_apart: int = 0
    num_counted: int = 0
    num_calls: int = 0
    tracks: dict[str, Track] = field(default_factory=dict)

    @staticmethod
    def of(settings: ProtocolSettings) -> Schedule:
        """A schedule before the first call."""
        # Negative numbers, in the order of the first calls. An offset can be H itself, hence 2 H.
        order = [
            settings.first_offset_steps(fragment) - 2 * settings.H for fragment in range(settings.P)
        ]
        return Schedule([0] * settings.P, order, [settings.interval_steps(0)] * settings.P)

    def add(self, name: str, step: int, settings: ProtocolSettings) -> None:
        """Add a learner. It counts once it is live."""
        self.remove(name)
        thresholds = []
        for fragment, sync_interval in enumerate(self.sync_intervals):
            if self.call_order[fragment] < 0:  # it hasn't been called yet
                thresholds.append(
                    step + settings.first_offset_steps(fragment) - settings.look_ahead
                )
            else:
                thresholds.append(step + sync_interval)
        missed = [0] * len(thresholds)
        self.tracks[name] = Track(
            step, counts=False, thresholds=thresholds, missed=missed, apart_at=step
        )

    def remove(self, name: str) -> None:
        """A learner is gone."""
        if name in self.tracks:
            self.set_counts(name, False)
            del self.tracks[name]

    def set_counts(self, name: str, counts: bool) -> None:
        """Only live learners count towards what is due."""
        track = self.tracks[name]
        if track.counts != counts:
            track.counts = track.returning = counts
            self.num_counted += 1 if counts else -1
            self._count(track, 1 if counts else -1)

    def _count(self, track: Track, by: int) -> None:
        """Add a learner to the counts (1), or remove it (-1)."""
        for index, threshold in enumerate(track.thresholds):
            if track.step >= threshold:
                self.num_due[index] += by
        if track.step >= track.apart_at:
            self.num_apart += by

    def report(self, name: str, step: int) -> bool:
        """A learner is at `step`. Returns whether something may be due now."""
        track = self.tracks[name]
        passed = [at for at in (*track.thresholds, track.apart_at) if track.step < at <= step]
        if not track.counts or not (passed or track.returning):
            track.step = step
            return False
        self._count(track, -1)
        track.step = step
        if track.returning:  # its first report after it was away
            track.returning = False
            for index, steps in enumerate(track.missed):
                if steps:  # it missed this call: count from now, and allow no call at this step
                    track.thresholds[index] = step + steps
                    track.apart_at = step + 1
            track.missed = [0] * len(track.missed)
        self._count(track, 1)
        return True

    def pick(self, quorum: int, blocked: list[bool]) -> int | None:
        """The index of the most overdue fragment that may be called now, if there is one."""
        if self.num_apart < quorum:
            return None
        due = [
            index
            for index, count in enumerate(self.num_due)
            if count >= quorum and not blocked[index]
        ]
        return min(due, key=lambda index: self.call_order[index], default=None)

    def called(self, index: int, sync_interval: int) -> None:
        """A fragment was called: start counting steps again."""
        self.recovered(index, sync_interval)
        distance = self._distance(sync_interval)
        self.num_due[index] = 0
        self.num_apart = 0 if distance else self.num_counted
        for track in self.tracks.values():
            track.thresholds[index] = track.step + sync_interval
            track.missed[index] = 0 if track.counts and not track.returning else sync_interval
            track.apart_at = track.step + distance

    def _distance(self, interval: int) -> int:
        """Steps until the next call. Sometimes 0 if the interval has fewer steps than fragments."""
        count = len(self.sync_intervals)
        if interval >= count:
            return interval // count
        # Call number n belongs at step n * interval / count, rounded down.
        return (self.num_calls + 1) * interval // count - self.num_calls * interval // count

    def recovered(self, index: int, sync_interval: int) -> None:
        """A merge was read from the log, so the fragment was called after the snapshot."""
        self.num_calls += 1
        self.call_order[index] = self.num_calls
        self.sync_intervals[index] = sync_interval

    def restarted(self) -> None:
        """The syncer restarted. Only the order of the last calls is known, so spread the next ones
        over H steps in that order.
        """
        called = [index for index, number in enumerate(self.call_order) if number > 0]
        called.sort(key=lambda index: self.call_order[index])
        for name, track in self.tracks.items():
            self.set_counts(name, False)
            for rank, index in enumerate(called, start=1):
                track.missed[index] = math.ceil(self.sync_intervals[index] * rank / len(called))
