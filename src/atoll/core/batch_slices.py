"""The types that say which part of each batch a site trains on.

A plain training loop runs to its own end, so Atoll can't shorten it. Instead, all sites draw the
same batches, and each trains on a *slice* of every batch. The syncer chooses the slices
(`workload/reslicing.py`), and each site cuts its batches (`workload/slicer.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeVar

T = TypeVar("T")


class BatchSlice(NamedTuple):
    """A site's part of every batch, as fractions: (0.5, 1.0) is the second half."""

    start: float = 0.0
    stop: float = 1.0

    @property
    def size(self) -> float:
        """The slice's share of a batch."""
        return self.stop - self.start

    def of(self, batch: Sequence[T], least_rows: int) -> Sequence[T]:
        """The slice's samples in `batch`, but at least `least_rows` of them.

        A batch of even size is split into slices of even size, because mixup pairs up its samples.
        For example, (0.0, 0.3) of 16 samples is 2.4 of 8 pairs, which gives `batch[0:4]`.
        """
        num_pairs = len(batch) // 2
        start = 2 * round(self.start * num_pairs)
        stop = len(batch) if self.stop == 1 else 2 * round(self.stop * num_pairs)
        if stop - start < least_rows:  # the short last batch of an epoch
            start = max(0, min(start, len(batch) - least_rows))
            stop = start + least_rows
        return batch[start:stop]


WHOLE, NO_SLICE = BatchSlice(), BatchSlice(0.0, 0.0)


class Stretch(NamedTuple):
    """The slice that a site trains on from `first_sample` on, until the next stretch begins."""

    first_sample: int
    """A position in the order of samples that all sites share."""
    period: int
    """The slice repeats every `period` samples. That is the batch size, or the smallest batch size
    if the sites' differ."""
    part: BatchSlice
