"""The types that say which part of each batch a site trains on.

A plain training loop runs to its own end, so Atoll can't shorten it. Instead, all sites draw the
same batches, and each trains on a *slice* of every batch. The syncer chooses the slices
(`workload/reslicing.py`), and each site cuts its batches (`workload/slicer.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeVar

T = TypeVar("T")
GOLDEN = 0.6180339887
"""Steps of this fraction spread most evenly around a circle."""


class BatchSlice(NamedTuple):
    """A site's part of every batch, as fractions: (0.5, 1.0) is the second half. It may wrap
    around: (0.75, 1.25) is the first and the last quarter.
    """

    start: float = 0.0
    stop: float = 1.0

    @property
    def size(self) -> float:
        """The slice's share of a batch."""
        return self.stop - self.start

    def of(self, batch: Sequence[T], least_rows: int) -> list[T]:
        """The slice's samples in `batch`, but at least `least_rows` of them.

        A batch of even size is split into slices of even size, because mixup pairs up its samples.
        For example, (0.0, 0.3) of 16 samples is 2.4 of 8 pairs, which gives `batch[0:4]`.
        """
        num_paired = len(batch) - len(batch) % 2
        start, stop = (2 * round(edge * num_paired / 2) for edge in self)
        places = [place % num_paired for place in range(start, stop)]
        if self.start < 1 <= self.stop:
            places += range(num_paired, len(batch))  # the odd sample
        if len(places) < least_rows:  # the short last batch of an epoch
            first = max(0, min(start % max(1, num_paired), len(batch) - least_rows))
            return list(batch[first : first + least_rows])
        return [batch[place] for place in sorted(places)]  # a script may rely on their order


WHOLE, NO_SLICE = BatchSlice(), BatchSlice(0.0, 0.0)


class Stretch(NamedTuple):
    """The slice that a site trains on from `first_sample` on, until the next stretch begins."""

    first_sample: int
    """A position in the order of samples that all sites share."""
    period: int
    """The slice repeats every `period` samples. That is the batch size, or the smallest batch size
    if the sites' differ."""
    part: BatchSlice
    num_rotations: int = 1
    """By how many different amounts a slice can move, so that pairs stay whole at every site."""

    def part_of(self, number: int) -> BatchSlice:
        """The slice of period `number` of an epoch. All sites' slices move around the batch
        together, because a sampler may sort it, as by class.
        """
        shift = int(number * GOLDEN % 1 * self.num_rotations) / self.num_rotations
        if self.part.size in (0, 1):
            return self.part
        start = self.part.start + shift
        return BatchSlice(start - (start >= 1), self.part.stop + shift - (start >= 1))
