"""A `Job` describes the user's training. An `Assignment` says what one site of a run does with it.

A *job* is the training as one machine would run it without Atoll. `assign` computes a site's
assignment from the job and the run's settings alone, so every way of joining a run gives the same
training. It divides the gradient accumulation among the sites where it can. For a config with
batches of 8, an accumulation of 4 and 100 steps:

    sites   accumulation   samples in a step   steps, if this site had to do them all
    1       4              32                  100
    2       2              16                  200
    3       2              16                  200     3 doesn't divide 4
    4       1              8                   400

That works for a *trainer*, whose accumulation and length Atoll can change. A plain *loop* has both
built in (`Job.ends_itself`), so each site trains on a slice of every batch instead:

    the job     the run's length   the work is divided by   the training ends
    a trainer   any                the accumulation         when the run says so
    a loop      the job's          slices of each batch     at the loop's own end
    a loop      set by the user    stopping the loop early  when the run says so

The user can also divide the work with *placeholders* in a site's command, which Atoll replaces
before the script starts: `{batch:N}` with a smaller batch size, and `{length:N}` with a shorter
length. The job then has these divided numbers.

The syncer adds what changes while the run continues: the factor for the learning rate
(`workload/learning_rate.py`), a loop's slice (`workload/slices.py`), and which samples a site reads
(`workload/leases.py`).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal

from atoll.core.placeholders import NO_PLACEHOLDERS, Placeholders, division_of
from atoll.core.settings import LARGEST_BUDGET, Training
from atoll.core.sketches import Sketch

MIN_SLICE_SAMPLES = 2
"""With one sample, a script's `squeeze` loses the batch, and a contrastive loss is 0."""

HowDivided = Literal[
    "divided",  # the accumulation is divided
    "sliced",  # the site trains on a slice of every batch
    "marked",  # a `{batch:N}` placeholder has divided the batch
    "shortened",  # a `{length:N}` placeholder has divided a loop's length
    "shared",  # `atoll.share` has divided the data with which a loop ends
]
"""The ways to divide a job's work among the sites."""
WhyWhole = Literal[
    "alone",  # the run has one site
    "turned_off",  # by `divide_batch = false`
    "reinforcement",  # reinforcement learning keeps its batch
    "offloaded",  # see `Job.is_offloaded`
    "fixed",  # see `Job.has_fixed_accumulation`
    "no_divisor",  # the accumulation can't be divided evenly
    "own_length",  # the user has given the run a length, so the run stops the loop
    "guest",  # the site is untrusted
    "no_loader",  # the loop has no loader whose batches Atoll can slice
    "collated",  # the loop's stream yields finished batches, which can't be sliced
    "too_small",  # the batch is too small for two slices
]
"""The reasons why a site keeps its whole batch."""
BatchRule = Literal[HowDivided, WhyWhole]
"""One or the other, for one site. The values are stored in the run's log."""
PLACEHOLDER_RULES: tuple[BatchRule, ...] = ("marked", "shortened", "shared")
"""The rules under which each site's loop is only its own part of the work."""


@dataclass(frozen=True, slots=True)
class Data:
    """A job's training data. `atoll.data_of` fills this in from a `DataLoader`. 0 means unknown."""

    batch_size: int = 0
    """The samples in a batch of one process. For a stream, this may count tokens instead."""
    num_batches: int = 0
    """The batches that one process reads in an epoch."""
    num_rows: int = 0
    """The number of samples in the dataset."""
    order: Literal["unknown", "indexed", "stream", "begun_stream", "shared"] = "unknown"
    """`indexed` if a sampler chooses the samples of each batch, so that the run can distribute the
    batches. A `stream` can only be read in order. If an unedited loop is already reading it, it is
    a `begun_stream`, and if the script has passed it to `atoll.share`, it is `shared`."""
    digest: str = ""
    """A hash of the dataset's size and a few samples. Empty for a stream, and for samples that
    Atoll can't read."""
    is_stable: bool = True
    """False if reading those samples again gave another digest, as with some augmentations."""
    source: str = ""
    """A digest of how the command names its data. `atoll up` and `atoll run` fill it in."""
    sketch: Sketch = ()
    """Describes the samples of `digest` without their rounding errors. For an unedited loop's
    stream, it describes the first batch."""
    num_loaders: int = 1
    """How many loaders a step reads. `batch_size` is then the smallest of theirs."""

    @property
    def is_loop_stream(self) -> bool:
        """Whether this is an unedited loop's stream, which is divided batch by batch."""
        return self.order in ("begun_stream", "shared")

    @property
    def can_go_back(self) -> bool:
        """Whether a site can read an earlier batch again. With a stream, it can't."""
        return self.num_batches > 0 and not self.is_loop_stream

    def samples_in_batch(self, replicas: int) -> float:
        """How many samples one batch of all `replicas` processes uses up. If the sampler packs or
        repeats samples, this is the mean over an epoch.
        """
        nominal_size = max(1, self.batch_size) * max(1, replicas)
        # A plain sampler's batch count is the samples over the batch size, rounded up or down.
        is_plain = abs(self.num_rows / nominal_size - self.num_batches) < 1
        if is_plain or not self.num_batches:
            return nominal_size
        return self.num_rows / self.num_batches


@dataclass(frozen=True, slots=True)
class Job:
    """What a training would do on this machine without Atoll. Leave out what you don't know."""

    data: Data = Data()
    """The training data."""
    accumulation: int = 1
    """The batches in one optimizer step."""
    steps: int = 0
    """The length in optimizer steps. Give either this or `epochs`."""
    epochs: float = 0.0
    """The length in epochs. This needs `data.num_batches`."""
    training: Training = "supervised"
    """`reinforcement` if the model trains on its own outputs. Atoll then leaves the batch and the
    learning rate alone."""
    replicas: int = 0
    """How many of the site's processes read batches of their own. By default all do, apart from
    those in `SiteOptions.same_data`."""
    is_offloaded: bool = False
    """Whether the optimizer runs on the CPU while the model is on a GPU, which makes extra
    optimizer steps expensive."""
    has_fixed_accumulation: bool = False
    """Whether the trainer can't be given another accumulation."""
    ends_itself: bool = False
    """Whether this is a plain loop, whose length Atoll can't change. Then `steps` may be an
    estimate. Unless the user has given the run a length, the run waits for the loop's own end, and
    the site trains on a slice of every batch if it can."""
    counts_steps: bool = False
    """For an unedited loop over a stream: whether it takes a fixed number of steps. Otherwise it
    ends with its data."""
    has_checkpoint: bool = False
    """For an unedited loop: whether it has loaded its optimizer's state."""
    least_rows: int = MIN_SLICE_SAMPLES
    """The fewest samples that such a slice may have."""
    learning_rate: float = 0.0
    """The config's learning rate. By default, Atoll reads it from the optimizer."""
    clipping: float = 0.0
    """The limit on the norm of the gradients; 0 if there is none. Atoll only checks that it is the
    same at all sites."""
    optimizer: Literal["unknown", "adam", "sgd"] = "unknown"
    """The kind of optimizer. Atoll recognises torch optimizers itself. Set this for any other
    optimizer if you apply `Learner.scaled`."""
    steps_done: int = 0
    """The steps in the checkpoint from which the training resumes. See `Site.join`."""

    def steps_with(self, accumulation: int) -> int:
        """The job's length in steps with another accumulation, which must divide the job's own."""
        if self.epochs:  # an epoch's last step may have fewer batches
            steps = math.ceil(self.epochs * math.ceil(self.data.num_batches / accumulation))
        else:
            steps = self.steps * (self.accumulation // accumulation)
        return min(LARGEST_BUDGET, steps)  # the longest length that a run may have

    @property
    def global_batch_size(self) -> int:
        """The samples in one batch of all of the site's processes; 0 if that is unknown."""
        return self.data.batch_size * max(1, self.replicas)

    @property
    def total_steps(self) -> int:
        """The job's length in steps, whether given in steps or epochs; 0 if it has none."""
        return self.steps_with(self.accumulation)


@dataclass(frozen=True, slots=True)
class RunRules:
    """What `assign` has to know about a run."""

    num_sites: int = 1
    """How many sites the run started with."""
    divide_batch: bool = True
    """The run file's `divide_batch` setting."""
    has_length: bool = False
    """Whether the user has given the run a length of its own, as with `--steps`."""
    is_guest: bool = False
    """Whether this site is a guest, which the run doesn't trust."""
    placeholders: Placeholders = NO_PLACEHOLDERS
    """What placeholders have divided in this site's command. The job has the divided numbers."""


@dataclass(frozen=True, slots=True)
class Assignment:
    """What this site does with its job."""

    accumulation: int = 1
    """The batches in one of this site's steps. The trainer has to use this in place of its own."""
    division: int = 1
    """This many of the site's steps have the samples of one step of the job. The docs call it b."""
    step_size: int = 0
    """The samples in one of this site's steps, in all its processes; 0 if that is unknown."""
    steps: int = 0
    """The steps that this site would take if no other site helped. The run usually ends sooner."""
    batch: BatchRule = "alone"
    """How the work is divided (`divided`, `sliced`, or by a placeholder: `marked` and `shortened`,
    or by `atoll.share`: `shared`), or else why the batch stays whole."""
    reading: Literal["own", "leased", "interleaved", "sliced"] = "own"
    """How `Site.share` keeps the sites from reading the same samples. `own`: each site has its own
    order. `leased`: the run hands out batches. `interleaved`: each site takes every n-th sample of
    a stream, for n sites, or in an unedited loop every n-th batch. `sliced`: each site takes a
    slice of every batch."""
    scales_rate: bool = True
    """Whether the run may scale the learning rate. It only does so for a fine-tune."""
    ends_itself: bool = False
    """Whether the run waits for the loop's own end. Otherwise the run ends the loop. This is
    `Job.ends_itself`, except that it is False if the user has given the run a length."""
    is_shortened_twice: bool = False
    """Whether a placeholder has shortened a stream that taking turns would shorten again."""


def assign(job: Job, run: RunRules) -> Assignment:
    """What a site with this job does in this run. This is a pure function."""
    rule = _rule_for_loop(job, run) if job.ends_itself else _rule_for_trainer(job, run)
    by_accumulation = _accumulation_divisor(job, run) if rule == "divided" else 1
    accumulation = job.accumulation // by_accumulation
    return Assignment(
        accumulation=accumulation,
        division=by_accumulation * run.placeholders.division,
        step_size=_step_size(job, run, accumulation),
        steps=min(LARGEST_BUDGET, _steps_without_help(job, run, rule, accumulation)),
        batch=rule,
        reading=_reading(job, rule),
        scales_rate=job.training == "supervised",
        ends_itself=job.ends_itself and not run.has_length,
        is_shortened_twice=job.data.is_loop_stream and run.placeholders.shortens_data,
    )


def _num_sites_left(run: RunRules) -> int:
    """Among how many sites the batch is still to be divided, after a placeholder has done its part.

    With 4 sites and a batch that `{batch:2}` has halved, that is 2.
    """
    return run.num_sites // run.placeholders.division


def _accumulation_divisor(job: Job, run: RunRules) -> int:
    """The largest divisor of the job's accumulation that doesn't exceed `_num_sites_left`."""
    return division_of(job.accumulation, _num_sites_left(run))


def _step_size(job: Job, run: RunRules, accumulation: int) -> int:
    """The value of `Assignment.step_size` for a site with this accumulation."""
    batch_size = job.data.batch_size
    may_be_divided = job.accumulation * run.placeholders.division > 1
    if not batch_size and may_be_divided:
        # With a size of 0 (unknown), the syncer would count a divided step as much as a whole one.
        # So count a batch as one sample.
        batch_size = 1
    return batch_size * max(1, job.replicas) * accumulation


def _steps_without_help(job: Job, run: RunRules, rule: BatchRule, accumulation: int) -> int:
    """The steps that this site would need for all of the work, with this accumulation.

    Placeholders have changed the command before the job was read from it, so that is undone here.
    With 4 sites:

        the user's command                        the job's steps   the result
        a loop      --steps {length:500}          125               500, the shares of 4 sites
        a trainer   --batch {batch:8} --steps 50  50                200, as a batch is 4x smaller
        a trainer   --batch {batch:8} --epochs 1  the epoch's       the same
    """
    steps = job.steps_with(accumulation)
    if job.ends_itself and rule in PLACEHOLDER_RULES:
        return steps * run.num_sites  # the loop in the command is only this site's share
    if job.steps:
        return steps * run.placeholders.division  # half the batch needs twice the steps
    return steps  # an epoch of smaller batches already has more steps


def _reading(job: Job, rule: BatchRule) -> Literal["own", "leased", "interleaved", "sliced"]:
    """The value of `Assignment.reading` for a job with this batch rule."""
    if rule == "sliced":
        return "sliced"
    # A loop does only a part of the work if the run stops it, or a placeholder has divided it.
    # A loop that does all the work anyway may as well keep its own order.
    data, is_partial_loop = job.data, rule in ("own_length", *PLACEHOLDER_RULES)
    # Leases are for one sampler. They would separate the batches of paired loaders.
    needs_turns = data.is_loop_stream or data.num_loaders > 1
    if data.order == "shared" or (is_partial_loop and needs_turns):
        return "interleaved"
    can_lease = data.order == "indexed" and data.num_rows != 0
    if can_lease and ((is_partial_loop and data.num_batches > 0) or not job.ends_itself):
        return "leased"
    return "interleaved" if data.order == "stream" else "own"


def _rule_for_trainer(job: Job, run: RunRules) -> BatchRule:
    """The batch rule for a trainer: divide its accumulation, unless something prevents that."""
    obstacle = _why_accumulation_stays(job, run)
    if obstacle is None:
        return "divided"
    return "marked" if run.placeholders.division > 1 else obstacle


def _why_accumulation_stays(job: Job, run: RunRules) -> WhyWhole | None:
    """Why a trainer's accumulation can't be divided; None if it can."""
    if _num_sites_left(run) == 1:
        return "alone"
    if not run.divide_batch:
        return "turned_off"
    if job.training == "reinforcement":  # GRPO generates once for all the batches of a step
        return "reinforcement"
    if job.is_offloaded:
        return "offloaded"
    if job.has_fixed_accumulation:
        return "fixed"
    return None if _accumulation_divisor(job, run) > 1 else "no_divisor"


def _rule_for_loop(job: Job, run: RunRules) -> BatchRule:
    """The batch rule for a plain loop: slice its batches, unless something prevents that."""
    if run.has_length:
        return "own_length"
    if run.is_guest:
        return "guest"
    if run.placeholders.is_shortened or run.placeholders.division > 1:
        return "shortened" if run.placeholders.is_shortened else "marked"
    if job.data.order == "shared" and not job.counts_steps:
        return "shared"
    if not run.divide_batch:
        return "turned_off"
    if job.training == "reinforcement":
        return "reinforcement"
    if job.data.is_loop_stream and not job.data.batch_size:
        return "collated"
    if job.data.order not in ("indexed", "begun_stream"):
        return "no_loader"
    return "sliced" if job.data.batch_size >= 2 * job.least_rows else "too_small"
