"""Guesses the `Job` of an unedited loop: its data, its gradient accumulation and its length.

`any_loop.py` calls this during the loop's first optimizer step. The data comes from the loader that
the loop has just read, and the length from the script's source (`script_loop.py`). The user's
`[job]` settings override the guesses.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils.data import DataLoader

from atoll.core.job import MIN_SLICE_SAMPLES, Data, Job
from atoll.core.settings import LARGEST_BUDGET, JobSettings
from atoll.learner.dataloader.loaders import check_names, data_of, length_of
from atoll.learner.dataloader.sampler_hook import WatchedSampler, is_stream, samplers_read
from atoll.learner.unedited.guess.script_loop import ScriptLoop, read_loop
from atoll.learner.unedited.guess.training import guess_training

MIN_SLICE_WITH_BATCH_NORM = 8
"""ResNet-50 loses a point with batches of 8, and eleven with batches of 2 (arXiv 1803.08494)."""
LONGEST_NAME = 100


@dataclass(frozen=True, slots=True)
class GuessedLoop:
    """A loop's guessed job, with the loader and the source code that the guesses are based on."""

    job: Job
    loader: DataLoader[Any] | None
    script: ScriptLoop | None
    as_settings: str
    """The guesses for the user to read, written as the `[job]` settings that would override
    them.
    """


def guess_loop(models: Sequence[nn.Module], corrections: JobSettings) -> GuessedLoop:
    """Guess the job of the loop that the calling thread is in. Raises LookupError if
    `corrections.rows` matches no loader that the loop reads.
    """
    check_names()
    script, watched = read_loop(), training_sampler(corrections.rows)
    if watched is None:
        data = Data()
    elif is_stream(watched.loader):
        data = Data(order="begun_stream")
    else:
        data = replace(data_of(watched.loader), batch_size=watched.batch_size)
    accumulation = corrections.accumulation or _accumulation()
    num_batches = min(LARGEST_BUDGET, script.num_steps or 0) if script else 0
    job = Job(
        data,
        accumulation,
        steps=corrections.steps or num_batches // accumulation,
        training=guess_training(),
        ends_itself=True,
        least_rows=max(MIN_SLICE_SAMPLES, corrections.least_rows or _min_slice_for(models)),
    )
    name = " and ".join(type(model).__name__ for model in models)[:LONGEST_NAME]
    as_settings = (
        f'model = "{name}", rows = {data.num_rows}, accumulation = {accumulation}, '
        f"steps = {job.steps}, least_rows = {job.least_rows}"
    )
    return GuessedLoop(job, None if watched is None else watched.loader, script, as_settings)


def training_sampler(num_samples: int = 0) -> WatchedSampler | None:
    """The sampler of the loop's training loader; None if the loop reads no loader, or several at
    once.

    With `num_samples`, choose the loader whose dataset has that size, or raise LookupError.
    """
    used = samplers_read()
    if num_samples:
        sizes = {length_of(watched.loader.dataset): watched for watched in used}
        if num_samples not in sizes:
            found = " and ".join(map(str, sizes)) or "no"
            raise LookupError(
                f"[job] rows is {num_samples}, but the loop's loaders have {found} samples"
            )
        return sizes[num_samples]
    return used[-1] if used and all(watched.is_exhausted for watched in used[:-1]) else None


def _accumulation() -> int:
    """The gradient accumulation that accelerate is set to; 1 without accelerate."""
    state = sys.modules.get("accelerate.state")
    return int(state.GradientState().num_steps) if state else 1


def _min_slice_for(models: Sequence[nn.Module]) -> int:
    """The fewest samples that a site's slice of a batch may have for these models."""
    parts = (part for model in models for part in model.modules())
    has_batch_norm = any(isinstance(part, _BatchNorm) and part.training for part in parts)
    return MIN_SLICE_WITH_BATCH_NORM if has_batch_norm else MIN_SLICE_SAMPLES
