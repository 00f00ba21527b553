"""A `Job` states facts about a training. An `Assignment` says what one site of a run does with it.

`assign` leads from the first to the second, for every way of joining a run. It only knows the job
and the run's settings, so the same facts always give the same training. For a config with batches
of 8, an accumulation of 4 and 100 steps:

    sites   accumulation   rows in a step   steps, if this site had to do them all
    1       4              32               100
    2       2              16               200
    3       2              16               200     3 doesn't divide 4
    4       1              8                400

The syncer adds what changes while the run goes on: the factor for the learning rate
(`workload/learning_rate.py`), a loop's slice (`workload/slices.py`), and the rows
(`workload/leases.py`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple, TypeVar

from atoll.core.placeholders import NO_PLACEHOLDERS, Placeholders, division_of
from atoll.core.settings import LARGEST_BUDGET, Training

T = TypeVar("T")
MIN_SLICE_SAMPLES = 2
"""With one row, a script's `squeeze` loses the batch, and a contrastive loss is 0."""

BatchRule = Literal[
    "divided",
    "sliced",
    "marked",
    "shortened",
    "alone",
    "turned_off",
    "reinforcement",
    "offloaded",
    "fixed",
    "no_divisor",
    "own_length",
    "guest",
    "no_loader",
    "too_small",
]
"""The first three make a batch smaller, and with `shortened`, a mark has divided a loop's length.
The others are reasons for leaving the batch whole."""
PLACEHOLDER_RULES: tuple[BatchRule, ...] = ("marked", "shortened")


@dataclass(frozen=True, slots=True)
class Data:
    """What a training reads. `atoll.data_of` fills this in from a `DataLoader`. 0 means unknown."""

    batch_size: int = 0
    """The rows in a batch of one process. For a stream, this may count tokens instead."""
    num_batches: int = 0
    """The batches that one process reads in an epoch."""
    num_rows: int = 0
    """The size of the data set."""
    order: Literal["unknown", "indexed", "stream", "begun_stream"] = "unknown"
    """`indexed` if a sampler chooses the rows of each batch, so that the run can deal its batches.
    A `stream` can only be read row after row. If a loop is already reading it, it is a
    `begun_stream`, which can't be divided."""
    digest: str = ""
    """Of the size and a few rows. Empty for a stream, and for rows that Atoll can't read."""
    is_stable: bool = True
    """False if reading those rows again gave another digest, as with some augmentations."""
    source: str = ""
    """A digest of how the command names its data. `atoll up` and `atoll run` fill it in."""

    def samples_in_batch(self, replicas: int) -> float:
        """How many of its rows one batch of all processes uses up. That is only a mean if the
        sampler packs or repeats rows.
        """
        stated = max(1, self.batch_size) * max(1, replicas)
        is_plain = abs(self.num_rows / stated - self.num_batches) < 1
        return stated if is_plain or not self.num_batches else self.num_rows / self.num_batches


@dataclass(frozen=True, slots=True)
class Job:
    """What a training would do on this machine without Atoll. Leave out what you don't know."""

    data: Data = Data()
    """What it reads."""
    accumulation: int = 1
    """The batches in one optimizer step."""
    steps: int = 0
    """Its length in optimizer steps. Give either this or `epochs`."""
    epochs: float = 0.0
    """Its length in passes over the data. This needs `data.num_batches`."""
    training: Training = "supervised"
    """`reinforcement` if it trains on the model's own samples. That keeps its batch and rate."""
    replicas: int = 0
    """How many of the site's processes read batches of their own. By default all do, apart from
    those in `SiteOptions.same_data`."""
    is_offloaded: bool = False
    """Whether its optimizer runs on the CPU beside a GPU, so that more steps would cost much."""
    has_fixed_accumulation: bool = False
    """Whether the trainer can't be given another accumulation."""
    ends_itself: bool = False
    """Whether the loop has to run to its own end, and can't be stopped or made longer. Then `steps`
    may be an estimate, and the site trains on a slice of every batch."""
    least_rows: int = MIN_SLICE_SAMPLES
    """The smallest such slice on which the model may train."""
    learning_rate: float = 0.0
    """The config's. By default, that of the optimizer."""
    clipping: float = 0.0
    """The limit on the norm of the gradients; 0 if there is none. Atoll only compares it."""
    optimizer: Literal["unknown", "adam", "sgd"] = "unknown"
    """Atoll looks at a torch optimizer itself. Name any other if you apply `Learner.scaled`."""
    steps_done: int = 0
    """The steps in the checkpoint from which it resumes. See `Site.join`."""

    def steps_with(self, accumulation: int) -> int:
        """Its length in steps with this accumulation, which divides its own."""
        if self.epochs:  # an epoch's last step may have fewer batches
            steps = math.ceil(self.epochs * math.ceil(self.data.num_batches / accumulation))
        else:
            steps = self.steps * (self.accumulation // accumulation)
        return min(LARGEST_BUDGET, steps)

    @property
    def global_batch_size(self) -> int:
        """The samples in one batch of all of the site's processes; 0 if that is unknown."""
        return self.data.batch_size * max(1, self.replicas)

    @property
    def total_steps(self) -> int:
        """Its length in steps, however that is given; 0 if it has none."""
        return self.steps_with(self.accumulation)


@dataclass(frozen=True, slots=True)
class RunRules:
    """What `assign` has to know about a run."""

    num_sites: int = 1
    """How many sites the run began with."""
    divide_batch: bool = True
    """The setting of that name."""
    has_length: bool = False
    """Whether the user has given the run a length of its own, as with `--steps`."""
    is_guest: bool = False
    """Whether this site is a guest."""
    placeholders: Placeholders = NO_PLACEHOLDERS
    """What this site's command has had divided. Its job has the divided numbers."""


@dataclass(frozen=True, slots=True)
class Assignment:
    """What this site does with its job."""

    accumulation: int = 1
    """The batches in one of this site's steps. The trainer has to use this in place of its own."""
    division: int = 1
    """So many of this site's steps have the rows of one step of the job. The docs call it b."""
    step_size: int = 0
    """The rows in one of this site's steps, in all its processes; 0 if that is unknown."""
    steps: int = 0
    """The steps that it would take if no other site helped. The run usually ends sooner."""
    batch: BatchRule = "alone"
    """`divided`, `sliced` or `marked`, or else why the batch stays whole."""
    reading: Literal["own", "leased", "interleaved", "sliced"] = "own"
    """How `Site.share` keeps the sites from reading the same rows: by an order of its own, by
    batches that the run hands out, by every M-th row of a stream, or by a slice of every batch."""
    scales_rate: bool = True
    """Whether the run may scale the learning rate. It only does so for a fine-tune."""
    ends_itself: bool = False
    """Whether the run waits for the loop's own end. Otherwise the run ends the loop."""


def assign(job: Job, run: RunRules) -> Assignment:
    """What a site with this job does in this run. This is a pure function."""
    batch = _rule_for_loop(job, run) if job.ends_itself else _rule_for_trainer(job, run)
    marked = run.placeholders.division
    division = division_of(job.accumulation, run.num_sites // marked) if batch == "divided" else 1
    accumulation = job.accumulation // division
    reading: Literal["own", "leased", "interleaved", "sliced"] = "own"
    # A loop that does all the work anyway may as well keep its own order.
    is_part = batch in ("own_length", *PLACEHOLDER_RULES) and job.data.num_batches > 0
    if batch == "sliced":
        reading = "sliced"
    elif job.data.order == "indexed" and job.data.num_rows and (is_part or not job.ends_itself):
        reading = "leased"
    elif job.data.order == "stream":
        reading = "interleaved"
    steps = job.steps_with(accumulation)
    if job.ends_itself and batch in PLACEHOLDER_RULES:  # the job is only this site's part
        steps *= run.num_sites
    elif job.steps:
        steps *= marked
    # Without a size, steps count alike. That would be wrong for one whose batch is divided.
    batch_size = job.data.batch_size or int(job.accumulation * marked > 1)
    return Assignment(
        accumulation=accumulation,
        division=division * marked,
        step_size=batch_size * max(1, job.replicas) * accumulation,
        steps=min(LARGEST_BUDGET, steps),
        batch=batch,
        reading=reading,
        scales_rate=job.training == "supervised",
        ends_itself=job.ends_itself and not run.has_length,
    )


def _rule_for_trainer(job: Job, run: RunRules) -> BatchRule:
    if run.placeholders.division > 1:  # the accumulation may make up for the other sites
        rest = replace(
            run, num_sites=run.num_sites // run.placeholders.division, placeholders=NO_PLACEHOLDERS
        )
        return "divided" if _rule_for_trainer(job, rest) == "divided" else "marked"
    if run.num_sites == 1:
        return "alone"
    if not run.divide_batch:
        return "turned_off"
    if job.training == "reinforcement":  # GRPO generates once for all the batches of a step
        return "reinforcement"
    if job.is_offloaded:
        return "offloaded"
    if job.has_fixed_accumulation:
        return "fixed"
    return "divided" if division_of(job.accumulation, run.num_sites) > 1 else "no_divisor"


def _rule_for_loop(job: Job, run: RunRules) -> BatchRule:
    if run.has_length:
        return "own_length"
    if run.is_guest:
        return "guest"
    if run.placeholders.is_shortened or run.placeholders.division > 1:
        return "shortened" if run.placeholders.is_shortened else "marked"
    if not run.divide_batch:
        return "turned_off"
    if job.training == "reinforcement":
        return "reinforcement"
    if job.data.order != "indexed":
        return "no_loader"
    return "sliced" if job.data.batch_size >= 2 * job.least_rows else "too_small"


class BatchSlice(NamedTuple):
    """A site's part of every batch, from 0 to 1."""

    start: float = 0.0
    stop: float = 1.0

    @property
    def size(self) -> float:
        """Its share of a batch."""
        return self.stop - self.start

    def of(self, batch: Sequence[T], least_rows: int) -> Sequence[T]:
        """Its rows. An even batch has even slices, because mixup pairs its rows."""
        num_pairs = len(batch) // 2
        start = 2 * round(self.start * num_pairs)
        stop = len(batch) if self.stop == 1 else 2 * round(self.stop * num_pairs)
        if stop - start < least_rows:  # the short last batch of an epoch
            start = max(0, min(start, len(batch) - least_rows))
            stop = start + least_rows
        return batch[start:stop]


WHOLE, NO_SLICE = BatchSlice(), BatchSlice(0.0, 0.0)


class Stretch(NamedTuple):
    """A seat's slice, from one position in the run's order of samples until the next stretch.

    The slice repeats every `period` samples. That is the batch size, or the smallest one if the
    sites' batch sizes differ.
    """

    first_sample: int
    period: int
    part: BatchSlice
