"""Warns if a batch that should be divided among the sites isn't, judging by the model's inputs.

`Site` checks two ways of dividing a batch. With *slices*, Atoll makes the loop's DataLoader yield
only this site's part of each batch, so the inputs should shrink. With a placeholder such as
`{batch:8}` in the command, the divided number should show up as the batch size or the accumulation.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import NamedTuple

from torch import Size

from atoll.core.job import Job
from atoll.core.placeholders import Placeholders
from atoll.core.workload.changes import TURN_OFF
from atoll.learner.dataloader.dealing import WHOLE_STEPS

UNSLICED_STEPS = 8
"""Warn after this many steps in a row whose inputs are no smaller than in the first step."""
NOT_SLICED = (
    "the model still receives whole batches, so no time is saved. The loop doesn't train on the "
    f"samples that its loader draws. {TURN_OFF}"
)
WRONG_PLACEHOLDER = (
    "{batch:N} has become %d, but that is neither the size of this training's batches nor their "
    "number in a step. So the batch may not be divided: move the placeholder to one of those"
)
log = logging.getLogger("atoll.learner")


class _BatchSize(NamedTuple):
    """Two measures of a step's largest batch. Neither is enough alone: the first dimension may be
    the time, and the number of values may vary with padding.
    """

    first_dim: int
    numel: int


class DivisionCheck:
    """Compares the shapes of the model's inputs with the expected division. Call `stepped` after
    each step.
    """

    def __init__(self, job: Job, placeholders: Placeholders) -> None:
        self._job, self._placeholders = job, placeholders
        self._whole: _BatchSize | None = None
        """The size of a whole batch, as measured in the first step."""
        self._num_steps = 0
        self._num_unsliced = 0
        """How many steps in a row had whole batches, although they should have had slices."""

    def stepped(self, shapes: Sequence[Size], is_sliced: bool, num_prefetched: int) -> None:
        """Check a step whose batches had these `shapes`. `is_sliced` says whether they should be
        slices. The first step always has whole batches, so it serves as the reference. The
        `num_prefetched` batches that the loader drew before slicing began are whole too.
        """
        self._num_steps += 1
        is_too_late = self._whole is None and self._num_steps > WHOLE_STEPS  # for a reference
        if not shapes or is_too_late:
            return
        # Compare batches and not steps, because a loop may raise its accumulation as it warms up.
        size = _BatchSize(max(shape[0] for shape in shapes), max(shape.numel() for shape in shapes))
        if self._whole is None:
            self._whole = size
            self._check_placeholder(shapes)
        is_whole = size.first_dim >= self._whole.first_dim and size.numel >= self._whole.numel
        self._num_unsliced = self._num_unsliced + 1 if is_sliced and is_whole else 0
        if self._num_unsliced == UNSLICED_STEPS + num_prefetched:
            log.warning(NOT_SLICED)

    def _check_placeholder(self, shapes: Sequence[Size]) -> None:
        """Warn if the value of `{batch:N}` matches no batch size or accumulation of the job."""
        job, batch_sizes = self._job, [shape[0] for shape in shapes]
        # The option may mean the batch size, the accumulation or their product, as stated or as
        # observed, and for one process or for all.
        stated = job.data.batch_size, job.accumulation, job.data.batch_size * job.accumulation
        numbers = {*batch_sizes, len(batch_sizes), sum(batch_sizes), *stated}
        numbers.add(sum(shape.numel() for shape in shapes))  # it may count tokens
        numbers |= {number * job.replicas for number in numbers}
        if self._placeholders.division > 1 and self._placeholders.batch not in numbers:
            log.warning(WRONG_PLACEHOLDER, self._placeholders.batch)
