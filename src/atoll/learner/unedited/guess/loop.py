"""Guesses what a training loop that doesn't call Atoll would do on one machine: its `Job`.

`any_loop.py` calls `guess_loop` during the loop's first optimizer step. The user's `[job]` settings
override the guesses:

    guess                    taken from                                    setting
    the dataset              the loaders that the loop has just read       rows (its size)
    gradient accumulation    accelerate, or else 1                         accumulation
    optimizer steps          the loops in the script's source              steps
    the smallest slice       whether the model has BatchNorm               least_rows

Sites divide such a loop's work by each training on a *slice*, a part of every batch.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from atoll.core.job import MIN_SLICE_SAMPLES, Data, Job
from atoll.core.job_settings import JobSettings
from atoll.core.placeholder_advice import step_counts
from atoll.core.settings import LARGEST_BUDGET
from atoll.learner.adapter.command_advice import command_words
from atoll.learner.dataloader.loaders import data_of, length_of, require_loader_internals
from atoll.learner.dataloader.sketching import sketch_of_stream
from atoll.learner.dataloader.sources import Source, sources_read
from atoll.learner.unedited.guess.script_loop import ScriptLoop, read_loop
from atoll.learner.unedited.guess.training import guess_training

MIN_SLICE_WITH_BATCH_NORM = 8
"""BatchNorm needs this many samples: ResNet-50 loses one point of accuracy with batches of 8, and
eleven with batches of 2 (arXiv 1803.08494).
"""
LONGEST_NAME = 100


@dataclass(frozen=True, slots=True)
class GuessedLoop:
    """A loop's guessed job, with the loaders and the source code that the guesses are based on."""

    job: Job
    sources: list[Source]
    """The iterators from which the loop has taken its first batch."""
    script: ScriptLoop | None
    """None if no loop was found in the script's source."""
    as_settings: str
    """The guesses for display, written as the `[job]` settings that would override them."""


def guess_loop(
    models: Sequence[nn.Module], corrections: JobSettings, has_checkpoint: bool
) -> GuessedLoop:
    """Guess the job of the loop that the calling thread is in. Raises LookupError if
    `corrections.rows` matches no loader that the loop reads. A correction of 0 means "not set".
    """
    require_loader_internals()
    script = read_loop()
    sources = training_sources(corrections.rows)
    data = _guess_data(sources)
    accumulation = corrections.accumulation or _accumulation()
    job = Job(
        data=data,
        accumulation=accumulation,
        steps=corrections.steps or _guess_steps(script, accumulation),
        training=guess_training(),
        ends_itself=True,  # Atoll can't make this loop shorter or longer
        counts_steps=bool(step_counts(command_words()))
        or not (script and script.may_end_with_data),
        has_checkpoint=has_checkpoint,
        least_rows=max(MIN_SLICE_SAMPLES, corrections.least_rows or _min_slice_for(models)),
    )
    name = " and ".join(type(model).__name__ for model in models)[:LONGEST_NAME]
    as_settings = (
        f'model = "{name}", rows = {data.num_rows}, accumulation = {accumulation}, '
        f"steps = {job.steps}, least_rows = {job.least_rows}"
    )
    return GuessedLoop(job, sources, script, as_settings)


def _guess_data(sources: Sequence[Source]) -> Data:
    """Describe the data that the loop reads from these sources."""
    if not sources:
        return Data()  # nothing is known
    # The smallest batch limits the slices of all. A stream of finished batches has a size of 0.
    batch_size = min(source.batch_size for source in sources)
    latest = sources[-1]  # an earlier one may only have provided a fixed validation batch
    streams = [source for source in sources if source.is_stream]
    if not streams:
        assert latest.loader is not None
        data = data_of(latest.loader)
    else:
        is_shared = any(stream.loader is None for stream in streams)
        data = Data(
            num_batches=length_of(latest.loader),
            order="shared" if is_shared else "begun_stream",
            sketch=sketch_of_stream([streams[0].first_table]),
        )
    return replace(data, batch_size=batch_size, num_loaders=len(sources))


def _guess_steps(script: ScriptLoop | None, accumulation: int) -> int:
    """The loop's length in optimizer steps; 0 if it is unknown."""
    if script is None or script.num_iterations is None:
        return 0
    num_batches = min(LARGEST_BUDGET, script.num_iterations)  # each iteration reads one batch
    return num_batches // accumulation


def training_sources(num_samples: int = 0) -> list[Source]:
    """The iterators that the loop is reading, in the order in which it has read them last.

    Unless `num_samples` is 0, choose the loaders whose datasets have that size, or raise
    LookupError.
    """
    used = sources_read()
    if num_samples:
        sizes = [length_of(source.data) for source in used if source.loader is not None]
        if num_samples not in sizes:
            found = " and ".join(map(str, dict.fromkeys(sizes))) or "no"
            raise LookupError(
                f"[job] rows is {num_samples}, but the loop's loaders have {found} samples"
            )
        used = [
            each for each in used if each.loader is not None and length_of(each.data) == num_samples
        ]
    # A loader that was read to its end, such as to compute statistics, is no longer in use.
    return [source for source in used if not source.is_exhausted] or used[-1:]


def _accumulation() -> int:
    """The gradient accumulation that accelerate is set to; 1 without accelerate."""
    state = sys.modules.get("accelerate.state")
    return int(state.GradientState().num_steps) if state else 1


def _min_slice_for(models: Sequence[nn.Module]) -> int:
    """The fewest samples that a site's slice of a batch may have for these models."""
    layers = (layer for model in models for layer in model.modules())
    has_batch_norm = any(isinstance(layer, _BatchNorm) and layer.training for layer in layers)
    return MIN_SLICE_WITH_BATCH_NORM if has_batch_norm else MIN_SLICE_SAMPLES
