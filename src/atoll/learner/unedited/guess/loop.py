"""Guesses what a training loop that doesn't call Atoll would do on one machine: its `Job`.

`any_loop.py` calls `guess_loop` during the loop's first optimizer step. The user's `[job]` settings
override the guesses:

    guess                    taken from                                    setting
    the dataset              the loader that the loop has just read        rows (its size)
    gradient accumulation    accelerate, or else 1                         accumulation
    optimizer steps          the loops in the script's source              steps
    the smallest slice       whether the model has BatchNorm               least_rows

Sites divide such a loop's work by each training on a *slice*, a part of every batch.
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
from atoll.core.job_settings import JobSettings
from atoll.core.settings import LARGEST_BUDGET
from atoll.learner.dataloader.loaders import data_of, length_of, require_loader_internals
from atoll.learner.dataloader.sampler_hook import WatchedSampler, is_stream, samplers_read
from atoll.learner.unedited.guess.script_loop import ScriptLoop, read_loop
from atoll.learner.unedited.guess.training import guess_training

MIN_SLICE_WITH_BATCH_NORM = 8
"""BatchNorm needs this many samples: ResNet-50 loses one point of accuracy with batches of 8, and
eleven with batches of 2 (arXiv 1803.08494).
"""
LONGEST_NAME = 100


@dataclass(frozen=True, slots=True)
class GuessedLoop:
    """A loop's guessed job, with the loader and the source code that the guesses are based on."""

    job: Job
    loader: DataLoader[Any] | None
    """None if the loop reads no DataLoader, or several at once."""
    script: ScriptLoop | None
    """None if no loop was found in the script's source."""
    as_settings: str
    """The guesses for display, written as the `[job]` settings that would override them."""


def guess_loop(models: Sequence[nn.Module], corrections: JobSettings) -> GuessedLoop:
    """Guess the job of the loop that the calling thread is in. Raises LookupError if
    `corrections.rows` matches no loader that the loop reads. A correction of 0 means "not set".
    """
    require_loader_internals()
    script = read_loop()
    watched = training_sampler(corrections.rows)
    data = _guess_data(watched)
    accumulation = corrections.accumulation or _accumulation()
    job = Job(
        data=data,
        accumulation=accumulation,
        steps=corrections.steps or _guess_steps(script, accumulation),
        training=guess_training(),
        ends_itself=True,  # Atoll can't make this loop shorter or longer
        least_rows=max(MIN_SLICE_SAMPLES, corrections.least_rows or _min_slice_for(models)),
    )
    name = " and ".join(type(model).__name__ for model in models)[:LONGEST_NAME]
    as_settings = (
        f'model = "{name}", rows = {data.num_rows}, accumulation = {accumulation}, '
        f"steps = {job.steps}, least_rows = {job.least_rows}"
    )
    return GuessedLoop(job, None if watched is None else watched.loader, script, as_settings)


def _guess_data(watched: WatchedSampler | None) -> Data:
    """Describe the data of the training loader, whose sampler is `watched`."""
    if watched is None:
        return Data()  # nothing is known
    if is_stream(watched.loader):
        # The loop is already reading this IterableDataset, so it is too late to divide it.
        return Data(order="begun_stream")
    return replace(data_of(watched.loader), batch_size=watched.batch_size)


def _guess_steps(script: ScriptLoop | None, accumulation: int) -> int:
    """The loop's length in optimizer steps; 0 if it is unknown."""
    if script is None or script.num_iterations is None:
        return 0
    num_batches = min(LARGEST_BUDGET, script.num_iterations)  # each iteration reads one batch
    return num_batches // accumulation


def training_sampler(num_samples: int = 0) -> WatchedSampler | None:
    """The sampler of the loop's training loader; None if the loop reads no loader, or several at
    once.

    Unless `num_samples` is 0, choose the loader whose dataset has that size, or raise LookupError.
    """
    used = samplers_read()  # the most recently read is last
    if num_samples:
        sizes = {length_of(watched.loader.dataset): watched for watched in used}
        if num_samples not in sizes:
            found = " and ".join(map(str, sizes)) or "no"
            raise LookupError(
                f"[job] rows is {num_samples}, but the loop's loaders have {found} samples"
            )
        return sizes[num_samples]
    if not used:
        return None
    # A loader that was read to its end, such as to compute statistics, is no longer in use.
    *earlier, latest = used
    return latest if all(watched.is_exhausted for watched in earlier) else None


def _accumulation() -> int:
    """The gradient accumulation that accelerate is set to; 1 without accelerate."""
    state = sys.modules.get("accelerate.state")
    return int(state.GradientState().num_steps) if state else 1


def _min_slice_for(models: Sequence[nn.Module]) -> int:
    """The fewest samples that a site's slice of a batch may have for these models."""
    layers = (layer for model in models for layer in model.modules())
    has_batch_norm = any(isinstance(layer, _BatchNorm) and layer.training for layer in layers)
    return MIN_SLICE_WITH_BATCH_NORM if has_batch_norm else MIN_SLICE_SAMPLES
