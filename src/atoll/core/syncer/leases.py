"""Who trains on which data. Nothing is skipped, and repetitions are counted.

The data is divided into *pieces*: ranges of `size` indices in a pass over the data set, or whole
streams that only the learner can read. A learner *leases* pieces. Each piece is always in exactly
one place:

    not handed out yet  ->  held by a life  ->  done
                             ^      |
                             |      v
                            free (its learner is gone)

**A piece is done when its work is merged**, not when a learner has trained on it: work that is lost
has to be done again. So the learner reports its position in each lease, and its token count at that
point. An example, with a lease on the indices 0 to 99:

    the learner reports   index 20 at 1,000 tokens, index 40 at 2,000 tokens
    merged so far         its work up to 1,500 tokens, in every fragment
    so                    0 to 19 are safe. If it dies now, 20 to 99 become free, and 20 to 39 are
                          trained twice (`repeats`)

That covers learners that die. The data of a live learner isn't repeated, even if its work is
overwritten, too old, or left out of a merge as nonsense (`tensors/trust.py`).

**Which data.** A run file may name the size of a data set, or a number of streams. Otherwise
the run hands out the first trusted trainer's data set, to all sites whose plans have the same one.

**After a crash** the syncer only has the positions in its last snapshot. If they are out of date, a
piece restarts further back: data may be repeated, but is never skipped. Each grant also has a
record in the log. Replaying that record gives the piece back to the learner, no matter where the
snapshot put it (`take_again`). This works because pieces are never split or joined.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Container
from dataclasses import dataclass, field

from atoll.core.arithmetic import ceil_div
from atoll.core.plans import SitePlan

NO_STREAM = -1
LEASES_AHEAD = 2
"""How many unused leases a learner holds, so that it can continue while the next is granted."""
MOST_AHEAD = 32
"""It may ask for more, if its steps are large or fast."""
LEASES_PER_SITE = 64
"""In each pass. What the sites hold in reserve at the end isn't read, so leases must be small."""
FEWEST_STEPS, MOST_STEPS = 2, 16
"""How many steps a lease lasts. Each lease costs two records in the log."""
MAX_UNMERGED = 64
"""The maximum number of positions kept per lease. Without merges they pile up, maybe for hours."""


def lease_size(plan: SitePlan, num_sites: int) -> int:
    """How many rows of a trainer's data set to hand out at a time."""
    num_steps = plan.rows // (plan.step_rows * num_sites * LEASES_PER_SITE)
    return plan.step_rows * min(MOST_STEPS, max(FEWEST_STEPS, num_steps))


@dataclass(frozen=True, slots=True, order=True)
class DataPiece:
    """The indices from `start` to `stop` (exclusive) of pass `turn`, or a stream from position
    `start`, which is opaque to the syncer. Free pieces are handed out in sorted order.
    """

    turn: int
    stream: int
    stop: int
    start: str

    @property
    def key(self) -> tuple[int, int, int]:
        """Identifies the piece, no matter who holds it. A stream is in only one pass at a time."""
        if self.stream != NO_STREAM:
            return (0, self.stream, 0)
        return (self.turn, NO_STREAM, self.stop)

    @property
    def first(self) -> int:
        """The first index, 0 for a stream."""
        return int(self.start) if self.stream == NO_STREAM else 0


@dataclass(slots=True)
class Lease:
    """A piece of data held by one life of a learner.

    All work before `safe` is merged. `reached` is the last reported position, and `tokens` was the
    learner's token count at that point. `unmerged` lists the positions in between, each with its
    token count. Once the work up to such a count is merged, `safe` advances to that position.
    """

    number: int
    learner: str
    incarnation: int
    piece: DataPiece
    safe: str
    reached: str
    tokens: int = 0
    begun: bool = False
    finished: bool = False
    changed: int = 0
    """The first news message that includes the lease (see `news.py`); 0 until it is on disk."""
    unmerged: list[tuple[int, str]] = field(default_factory=list)

    def remember(self, tokens: int, at: str) -> None:
        """Keep a position. If there are too many, drop the one whose neighbours are closest
        together. At worst the lease then restarts a little further back.
        """
        if self.unmerged and self.unmerged[-1][0] == tokens:
            del self.unmerged[-1]
        self.unmerged.append((tokens, at))
        if len(self.unmerged) > MAX_UNMERGED:
            counts = [count for count, _ in self.unmerged]
            inner = range(1, len(counts) - 1)
            del self.unmerged[min(inner, key=lambda index: counts[index + 1] - counts[index - 1])]

    @property
    def done(self) -> bool:
        """Used up, and all of its work is merged."""
        return self.finished and not self.unmerged


@dataclass(slots=True)
class LeaseBook:
    """All leases of a run, grouped by life. They cover either ranges of `size` indices in a data
    set of `items`, or streams. If the run has neither, learners bring their own data.
    """

    items: int = 0
    size: int = 0
    num_streams: int = 0
    free: list[DataPiece] = field(default_factory=list)
    num_dealt: int = 0
    """How many ranges have been handed out at least once, over all passes."""
    held: dict[int, list[Lease]] = field(default_factory=dict)
    next_number: int = 1
    repeats: int = 0
    stream_repeats: int = 0
    data: str = ""
    """The data set's fingerprint, if it is from a trainer's plan and not from the run file."""

    @staticmethod
    def of_streams(num_streams: int) -> LeaseBook:
        """A book in which all streams are free."""
        free = [DataPiece(0, stream, 0, "") for stream in range(num_streams)]
        return LeaseBook(num_streams=num_streams, free=free)

    @property
    def offers_data(self) -> bool:
        """False when learners bring their own data."""
        return self.items > 0 or self.num_streams > 0

    def is_for(self, plan: SitePlan | None) -> bool:
        """Whether these are leases on the data set in a trainer's plan."""
        if plan is None or not plan.step_rows:
            return False
        is_from_run_file = not self.data  # then only its size is known
        return plan.rows == self.items and (is_from_run_file or self.data == plan.data)

    @property
    def turn(self) -> int:
        """The current pass over the data set."""
        return self.num_dealt // self._ranges_in_a_pass if self.items else 0

    @property
    def next_index(self) -> int:
        """Where the next range of the current pass begins."""
        return self.num_dealt % self._ranges_in_a_pass * self.size if self.items else 0

    @property
    def _ranges_in_a_pass(self) -> int:
        return ceil_div(self.items, self.size)

    def leases(self) -> list[Lease]:
        """All current leases."""
        return [lease for leases in self.held.values() for lease in leases]

    def find(self, number: int) -> Lease | None:
        """The current lease with this number, if any."""
        return next((lease for lease in self.leases() if lease.number == number), None)

    def waiting(self, incarnation: int) -> list[Lease]:
        """The unused leases of a life, according to its reports."""
        return [lease for lease in self.held.get(incarnation, ()) if not lease.begun]

    # ------------------------------------------------------------ who gets a piece

    def grant(self, learner: str, incarnation: int) -> Lease | None:
        """Lease the first free piece, or the next range. None if every stream is taken."""
        assert self.offers_data, "learners bring their own data"
        if not self.free and self.num_streams:
            return None
        piece = self.free.pop(0) if self.free else self._next_range()
        return self.hold(self.next_number, learner, incarnation, piece)

    def hold(self, number: int, learner: str, incarnation: int, piece: DataPiece) -> Lease:
        """Give a piece to a life."""
        self.next_number = number + 1
        lease = Lease(number, learner, incarnation, piece, piece.start, piece.start)
        self.held.setdefault(incarnation, []).append(lease)
        return lease

    def take_again(self, number: int, learner: str, incarnation: int, piece: DataPiece) -> None:
        """Replay a grant from the log: take the piece from wherever it is now.

        A grant that the snapshot already had changes nothing.
        """
        if number < self.next_number:
            return
        self.free = [free for free in self.free if free.key != piece.key]
        for lease in self.leases():
            if lease.piece.key == piece.key:
                self._release(lease)
        # If the snapshot predates this range, create all the ranges up to and including it.
        if piece.stream == NO_STREAM:
            index = piece.turn * self._ranges_in_a_pass + (piece.stop - 1) // self.size
            while self.num_dealt <= index:
                other = self._next_range()
                if other.key != piece.key:  # it has no record, so nobody has it
                    insort(self.free, other)
        self.hold(number, learner, incarnation, piece)

    def give_back(self, incarnation: int, guests: Container[str]) -> None:
        """Free the pieces of a life that has ended. Each resumes at its last merged position.

        A guest's stream is rewound to where the guest started, because the syncer can't validate a
        stream position, and the next learner would load whatever the guest reported.
        """
        for lease in self.held.pop(incarnation, ()):
            piece = lease.piece
            if lease.done:
                self._begin_next_pass(piece)
                continue
            if lease.learner in guests and piece.stream != NO_STREAM:
                lease.safe = piece.start
            insort(self.free, DataPiece(piece.turn, piece.stream, piece.stop, lease.safe))
            if piece.stream == NO_STREAM:
                self.repeats += int(lease.reached) - int(lease.safe)
            elif lease.reached != lease.safe:
                self.stream_repeats += 1

    def finish(self, number: int) -> None:
        """A lease is done."""
        lease = self.find(number)
        if lease is not None:
            self._release(lease)
            self._begin_next_pass(lease.piece)

    def _begin_next_pass(self, piece: DataPiece) -> None:
        """Free a stream that was read to its end, for the next pass. Ranges don't need that."""
        if piece.stream != NO_STREAM:
            insort(self.free, DataPiece(piece.turn + 1, piece.stream, 0, ""))

    def _release(self, lease: Lease) -> None:
        self.held[lease.incarnation].remove(lease)
        if not self.held[lease.incarnation]:
            del self.held[lease.incarnation]

    def _next_range(self) -> DataPiece:
        turn, first = self.turn, self.next_index
        self.num_dealt += 1
        return DataPiece(turn, NO_STREAM, min(first + self.size, self.items), str(first))

    # ------------------------------------------------------------ progress in each lease

    def advance(self, incarnation: int, number: int, tokens: int, at: str, finished: bool) -> str:
        """Record that a learner had reached position `at` when its token count was `tokens`.
        Returns an error message, or "".

        Learners repeat their positions, so old positions and those in former leases are ignored.
        """
        leases = self.held.get(incarnation, ())
        lease = next((lease for lease in leases if lease.number == number), None)
        if lease is None:
            is_known = 0 < number < self.next_number
            return "" if is_known else f"lease {number} was never granted"
        is_old = lease.begun and tokens < lease.tokens
        if is_old or lease.finished:
            return ""
        if tokens < 0:
            return f"{tokens} tokens"
        if lease.piece.stream == NO_STREAM:
            stop = lease.piece.stop
            if not at.isdecimal() or not at.isascii() or len(at) > 18:
                return f"position {at[:40]!r} is not an index"
            if not int(lease.reached) <= int(at) <= stop:
                return f"position {at} is not between {lease.reached} and {stop}"
            if finished and int(at) != stop:
                return f"lease {number} cannot be finished at {at}, it ends at {stop}"
            finished = int(at) == stop
        lease.remember(tokens, at)
        lease.begun, lease.tokens, lease.reached, lease.finished = True, tokens, at, finished
        return ""

    def settle(self, incarnation: int, tokens: int) -> list[int]:
        """Record that a life's work up to `tokens` is merged into every fragment. Returns the
        leases that are now done.
        """
        for lease in self.held.get(incarnation, ()):
            while lease.unmerged and lease.unmerged[0][0] <= tokens:
                lease.safe = lease.unmerged.pop(0)[1]
        return [lease.number for lease in self.held.get(incarnation, ()) if lease.done]
