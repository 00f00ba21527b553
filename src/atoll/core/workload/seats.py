"""Seats: the numbered places in a run. Work is counted and data is divided by seat, not by name.

Each trusted site has a seat, numbered from 0 in the order of arrival (`seat_records.py`). A
restarted site keeps its seat. A site that replaces another inherits its seat, with all the work
that the seat has done.

A site that reads no leases continues where its seat's merged work ends. That *position* counts
samples in the seat's order, and every merge logs it (`loop_steps.py`). It is the same for a site's
own data, for a *slice* of every batch, and for turns at a stream. With two seats that take turns:

    a and b are merged up to samples 900 and 700
    b is restarted                                 it skips to sample 700
    c joins                                        from sample 900 on there are three seats

A *plain loop* is a script that runs to its own end, unlike a *trainer*, which the run stops. Its
seat also remembers how the loop began (`loops.py`) and how it has ended (`loop_ends.py`).
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.core.plans import Plan
from atoll.core.sketches import Sketch

MAX_ADDED_STREAM_SEATS = 32
"""How many seats can be added to a stream. Further sites share a seat's samples."""


@dataclass(frozen=True, slots=True)
class LoopEnd:
    """How a seat's loop ended, when it ended by itself and wasn't stopped by the run.

    For a trainer, which the run measures itself, `work` and `position` are 0.
    """

    work: float
    """How long the loop has turned out to be, in the unit of the run's length."""
    position: int
    """The position at which the loop ended, if it trained on batch slices."""
    is_early: bool
    """Whether the loop's length differed from its config's, as with early stopping."""
    is_confirmed: bool
    """Whether the site's command has succeeded. Until then, an error may have ended the loop."""
    is_estimate: bool = False
    """Whether the loop has skipped batches of a stream, so that its steps don't show the length."""

    @property
    def is_final(self) -> bool:
        """Whether the run can rely on this end: it is confirmed, or the loop did all its steps."""
        return self.is_confirmed or not self.is_early


@dataclass(slots=True)
class Seat:
    """One place in a run. Only merges and the records in the syncer's log change it."""

    site: str = ""
    """The site that has the seat, or had it last. Empty once the seat has been vacated."""
    plan: Plan = field(default_factory=Plan)
    """That site's job, and what the run does with it. If its loop resumed from a checkpoint, this
    still has the job's full length, and not just the remaining steps.
    """
    merged_work: float = 0.0
    """How much of the seat's training is in the model, in the unit of the run's length."""

    position_by_fragment: dict[int, int] = field(default_factory=dict)
    """The position up to which its steps are merged into each model fragment."""

    least_position: int = 0
    """Where its data begins, or where a loop has left it for another seat."""

    gap_position: int | None = None
    """Where its loop's stream first went on although work was lost; None if it never has."""

    work_before_loop: float = 0.0
    """The work that was already done when its latest plain loop began; above 0 after a restart."""
    runs_to_own_end: bool = False
    """If false, the run stops its plain loop once the seat's work is done."""
    end: LoopEnd | None = None
    """How its loop has ended by itself; None if it hasn't."""
    first_batch: Sketch = ()
    """The batch with which the stream of its first plain loop began, if that read a stream."""

    def resume_position(self, num_fragments: int) -> int:
        """Where a restarted site continues. The model's fragments are merged at different
        times, so this is the median of their positions.
        """
        fragments = range(num_fragments)
        positions = sorted(self.position_by_fragment.get(fragment, 0) for fragment in fragments)
        return max(self.least_position, positions[(num_fragments - 1) // 2])

    def note_gap(self, num_fragments: int) -> None:
        """Note that the seat's site goes on beyond its merged work, if it can't go back."""
        if self.plan.job.data.is_loop_stream and self.gap_position is None:
            self.gap_position = self.resume_position(num_fragments)

    def go_back_to_gap(self) -> None:
        """Let a new loop train what the ended one has left out."""
        if self.gap_position is not None:
            self.position_by_fragment = dict.fromkeys(self.position_by_fragment, self.gap_position)
            self.gap_position = None


@dataclass(slots=True)
class Seats:
    """All seats of a run. Only merges and the records in the syncer's log change them."""

    taken: dict[int, Seat] = field(default_factory=dict)
    """Every seat that a site has ever had, by number."""

    added_stream_starts: list[int] = field(default_factory=list)
    """For each seat beyond the first M, the stream position from which it takes samples."""

    def of(self, name: str) -> Seat | None:
        """The seat that a site has, or had last, unless another site has got it since."""
        return next((seat for seat in self.taken.values() if seat.site == name), None)

    def numbered(self, number: int) -> Seat:
        """Seat `number`, or an empty seat if no site has had it yet."""
        return self.taken.get(number) or Seat()

    def vacate(self, name: str) -> None:
        """Free the seat of a site that is no longer expected."""
        self.forget_unconfirmed_end(name)
        if seat := self.of(name):
            seat.site = ""

    def forget_unconfirmed_end(self, name: str) -> None:
        """Forget the end of this site's loop unless it `is_final`: an error may have caused it."""
        seat = self.of(name)
        if seat is not None and seat.end is not None and not seat.end.is_final:
            seat.end = None

    def add_stream_seats(self, last_seat: int, M: int, furthest_position: int) -> None:
        """Add stream seats up to number `last_seat`. They begin beyond what any site has read.

        A stream starts with seats 0 to M - 1, so the next seat's number is M plus those added.
        """
        last_number = min(last_seat, M + MAX_ADDED_STREAM_SEATS - 1)
        for number in range(M + len(self.added_stream_starts), last_number + 1):
            if seat := self.taken.get(number):
                seat.least_position = furthest_position
            self.added_stream_starts.append(furthest_position)
