"""Applies a site's picks (`slicer.py`) to one epoch of a stream that a plain loop reads.

This runs at each site, without torch. A stream has no indices, so every site reads all of it. Two
decisions are made for each batch, at different times, because a loader's workers read ahead:

    when it is requested   which slice of its samples to collate      `slice_ahead`
    when it arrives        whether the loop gets it, or skips it      `keeps_next`

A loop skips the batches that its seat had trained before a restart, and those of other seats.
"""

from __future__ import annotations

from atoll.core.batch_slices import WHOLE, BatchSlice
from atoll.core.workload.slicer import Pick, Slicer


class StreamEpoch:
    """One iterator over a stream. `first_batch` is the loop's own number for its first batch. The
    loop has taken `num_taken` of its batches, and the first `num_whole` were requested uncut.
    """

    def __init__(self, slicer: Slicer, first_batch: int, num_taken: int, num_whole: int) -> None:
        self._slicer = slicer
        self._next_batch = first_batch + num_taken
        """The loop's own number for the next batch that it gets."""
        self._first_picked = first_batch + num_whole
        self._num_skipped = slicer.num_skipped
        """Including earlier epochs. Streams that begin together start from the same count."""
        self.has_ended = False
        """Whether the stream was read to its end. The reader sets this."""

    @property
    def next_number(self) -> int:
        """The number of the next batch to arrive, in the order that all sites share."""
        return self._next_batch + self._num_skipped

    @property
    def num_to_skip(self) -> int:
        """How many batches have to be skipped before the loop gets another."""
        return self._num_to_skip_before(self._next_batch)

    def _pick(self, batch: int) -> Pick | None:
        return self._slicer.pick(batch) if batch >= self._first_picked else None

    def _num_to_skip_before(self, batch: int) -> int:
        pick = self._pick(batch)
        return max(0, pick.num_skipped - self._num_skipped) if pick else 0

    def slice_ahead(self, index: int, num_requested: int) -> BatchSlice:
        """The slice for request `index` of the epoch, if `num_requested` earlier ones have yet to
        arrive.
        """
        batch = self._next_batch
        while batch - self._next_batch + self._num_to_skip_before(batch) < num_requested:
            batch += 1
        pick = self._pick(batch)
        if pick is None or pick.stretch is None or pick.stays_whole:
            return WHOLE
        return pick.stretch.part_of(index)

    def keeps_next(self) -> bool:
        """Whether the loop gets the batch that has just arrived. Call this once for each."""
        if not self.num_to_skip:
            self._next_batch += 1
            return True
        self._num_skipped += 1
        self._slicer.num_skipped = max(self._slicer.num_skipped, self._num_skipped)
        return False

    def keep_last(self) -> None:
        """Give the loop the batch that was skipped last, because its epoch would be empty."""
        self._next_batch += 1
        self._num_skipped -= 1
        self._slicer.num_skipped = self._num_skipped
