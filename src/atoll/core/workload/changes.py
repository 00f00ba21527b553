"""Describes to the user everything that Atoll changes in a site's training.

A site prints its own lines at its first step. The syncer builds the same lines for all sites, and
`atoll up` and the dashboard show those. Each line starts with its subject:

    batch  the gradient accumulation is divided by 4, so a step has 8 of the config's 32 samples
    steps  about 120 per site, for the run's 120, if the 4 sites are equally fast
    lr     1.4 times the config's: the peak is 0.00028 instead of 0.0002
    data   each site trains on different batches from the loader. ...
    model  the model received 8 samples in the first step
    start  Atoll treats the model as pretrained. If it is new, ...
    files  b: it writes to out-b, because a writes to out
    job    training = "supervised". To correct that, ...
    expect the model may be worse than one machine's, because ...

This file decides nothing. It words the site's `Plan` (its job, and what `core/job.py` assigned to
it) and the run's latest `RunProgress`. The *config* is the user's training as one machine would run
it. Atoll divides its work among the sites in one of three ways:

    a smaller accumulation   for a trainer, which the run also stops
    a slice of each batch    for a plain loop, which usually runs to its own end
    a placeholder            the user writes `{batch:N}` or `{length:N}` in the command, and Atoll
                             fills in a smaller number before the script starts
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from atoll.core.batch_slices import WHOLE
from atoll.core.job import MIN_SLICE_SAMPLES, PLACEHOLDER_RULES, BatchRule
from atoll.core.messages import RunProgress
from atoll.core.plans import Plan
from atoll.core.quality import short_run_warning
from atoll.core.received import NOTHING, Received
from atoll.core.scaling import scaled_beta2, scaled_learning_rate
from atoll.core.wording import enumerated

HEADING = "what Atoll changes in this training"
TURN_OFF = "[run] divide_batch = false in a run file turns this off"
SMALL_SLICES = (
    "Layers such as BatchNorm only see the slice: with 8 samples, a model has lost up to a quarter "
    "of its gain"
)
NOT_COUNTED = (
    "Atoll can't count its steps, so its length is unknown. If it never ends, it needs --steps"
)
COUNTS_SAMPLES = (
    "If the loop counts samples or tokens, slices only make it take more steps, and save no time: "
    "then write its length as {length:N}"
)
WHOLE_STREAM = "Every site still reads and decodes the whole stream"
TO_START = 'repeat your `atoll up` with --new --start {0} (in a run file: [run] start = "{0}")'
TO_CORRECT = "If that is wrong, use `atoll up --job KEY=VALUE`, or [job] in a run file"
PLACEHOLDER_STEPS: Mapping[BatchRule, str] = {
    # `{batch:N}` has divided the batch:
    "marked": "the script's whole loop at each site, which saves no time if that counts epochs",
    # `{length:N}` has divided the length:
    "shortened": "each site runs its own, shorter loop",
    # `atoll.share` has divided each epoch:
    "shared": "each site's epochs only have its own batches, so a schedule has fewer steps",
}
"""The `steps` line for loops whose work was divided by placeholders, by `Assignment.batch`."""
PLACEHOLDER_COST = "The slowest site determines the time, and no site makes up for a lost one"
WHY_WHOLE: Mapping[BatchRule, str] = {
    # The loop can train on slices, but the run has given it whole batches:
    "sliced": "no other site is known to have the same data. A {{site}} in the command may "
    'stand for its own data. If the data is the same, add --data same, or [run] data = "same"',
    # Its batch can't or mustn't be divided:
    "turned_off": "the run file says divide_batch = false",
    "reinforcement": "the trainer uses reinforcement learning",
    "offloaded": "the optimizer is offloaded, so more steps would be slow",
    "fixed": "the trainer's gradient accumulation can't be changed",
    "no_divisor": (
        "a gradient accumulation of {job.accumulation} can't be divided among the sites"
    ),
    "own_length": "the run sets its own length, so the sites divide the steps",
    "guest": "it is a guest",
    "no_loader": "the loop doesn't read a DataLoader",
    "collated": "its stream yields finished batches, which can't be sliced",
    "too_small": (
        "a batch of {job.data.batch_size} can't give two slices of {job.least_rows} samples"
    ),
}
"""Why a site's batch isn't divided, by `Assignment.batch`. Format the text with `job`."""


@dataclass(frozen=True, slots=True)
class SiteChanges:
    """What Atoll changes at one site, from its plan and from what the run has told it."""

    plan: Plan | None
    """None if the site joined without stating a job."""
    run: RunProgress
    """The syncer's latest orders for this site."""
    num_sites: int
    received: Received = NOTHING
    """What the site's model was seen to receive."""

    @property
    def _has_slices(self) -> bool:
        """Whether the site now trains on a slice of each batch. `run.part` is that slice."""
        return self.run.part != WHOLE

    def by_subject(self) -> dict[str, str]:
        """The text of each line by its subject, such as "batch". Empty lines are left out."""
        plan = self.plan
        if plan is None:
            is_scaled = self.run.scaling.rate_factor != 1
            sentences = {"lr": self._learning_rate(Plan())} if is_scaled else {}
        else:
            sentences = self._describe_plan(plan)
        sentences["expect"] = short_run_warning(self.run.extent)
        return {subject: text for subject, text in sentences.items() if text}

    def _describe_plan(self, plan: Plan) -> dict[str, str]:
        # What Atoll has guessed about the script, in the form of `[job]` settings.
        facts = filter(None, [plan.remarks.guesses, f'training = "{plan.job.training}"'])
        return {
            "batch": self._batch(plan),
            "steps": self._steps(plan),
            "lr": self._learning_rate(plan),
            "data": self._data(plan),
            "model": self._model(),
            "start": self._start(),
            "files": plan.remarks.files,
            "job": f"{', '.join(facts)}. {TO_CORRECT}",
        }

    def _batch(self, plan: Plan) -> str:
        job, assignment = plan.job, plan.assignment
        if self._has_slices:
            size, min_samples = job.data.batch_size, job.least_rows
            samples = len(self.run.part.of(range(size), min_samples))
            # The smallest slice is raised for a model with BatchNorm, or by the user.
            cost = f". {SMALL_SLICES}" if min_samples > MIN_SLICE_SAMPLES else ""
            return f"a slice of {samples} of the {size} samples in each batch ({TURN_OFF}){cost}"
        if assignment.batch in PLACEHOLDER_RULES:
            divided = f"a placeholder in the command has divided it by {assignment.division}"
            return divided if assignment.division > 1 else "as in the command"
        why_whole = WHY_WHOLE.get(assignment.batch, "").format(job=job)
        if assignment.ends_itself:  # a plain loop, which takes all its steps at every site
            return f"whole, so no time is saved: {why_whole}"
        # From here on, the run stops the training. The advice suggests placeholders.
        is_advised = plan.remarks.advice and not job.ends_itself
        advice = f". For a better model, {plan.remarks.advice}" if is_advised else ""
        if assignment.division == 1:
            return f"unchanged: {why_whole}{advice}" if why_whole else ""
        # A division beyond the job's accumulation includes a placeholder's.
        what = "gradient accumulation" if job.accumulation >= assignment.division else "batch"
        text = f"the {what} is divided by {assignment.division}"
        if job.data.num_rows:  # a dataset of known size. A stream's `step_size` may count tokens
            whole = assignment.step_size * assignment.division
            text += f", so a step has {assignment.step_size:,} of the config's {whole:,} samples"
        return f"{text} ({TURN_OFF}){advice}"

    def _steps(self, plan: Plan) -> str:
        run, assignment = self.run, plan.assignment
        if assignment.ends_itself:  # the run waits for the loop's own end
            if assignment.batch in PLACEHOLDER_STEPS:
                return f"{PLACEHOLDER_STEPS[assignment.batch]}. {PLACEHOLDER_COST}"
            text = (
                "the script's whole loop at each site, except for the first update, which is undone"
            )
            if assignment.steps:
                return text
            return ". ".join([text, NOT_COUNTED, *[COUNTS_SAMPLES] * self._has_slices])
        fraction_per_step = run.step_share  # of the run, for one of this site's steps
        if not (run.in_steps and fraction_per_step):
            return "until the run's tokens are trained"
        total_steps = run.budget
        resumed_steps = run.skipped  # done by an earlier run or a checkpoint
        steps = f"the run's {total_steps:,}"
        if resumed_steps:
            steps = f"the last {total_steps - resumed_steps:,} of {steps}"
        if self.num_sites == 1:
            return steps if resumed_steps else f"all of {steps}"
        fraction_left = 1 - resumed_steps / total_steps
        own_steps = round(fraction_left / fraction_per_step / self.num_sites)
        each = f"if the {self.num_sites} sites are equally fast"
        return f"about {own_steps:,} per site, for {steps}, {each}"

    def _learning_rate(self, plan: Plan) -> str:
        # The site multiplies its learning rate by a factor, and raises Adam's betas to powers.
        scaling = self.run.scaling
        factor, beta1_power = scaling.rate_factor, scaling.momentum_power
        if factor == 1 and scaling.beta2_power < 1 and plan.remarks.may_raise_beta2:
            beta2 = scaled_beta2(0.95, scaling.beta2_power)
            return f"unchanged. A low beta2 of Adam is raised, for example from 0.95 to {beta2:.3g}"
        if factor == beta1_power == 1:
            return "unchanged"
        text = f"{factor:g} times the config's"
        configured = plan.job.learning_rate  # the peak of the schedule; 0 if unknown
        ceiling = plan.remarks.rate_ceiling or math.inf  # the factor lifts no rate above this
        peak = scaled_learning_rate(configured, factor, ceiling)
        if peak == configured < configured * factor:  # the ceiling allows no higher peak
            text += " while the schedule is low. "
            text += f"Its peak of {configured:.3g} is too high to raise"
        elif configured:
            capped = ", but capped for stability" if peak < configured * factor else ""
            text += f"{capped}: the peak is {peak:.3g} instead of {configured:.3g}"
        if beta1_power > 1 and plan.job.optimizer == "adam":
            beta1 = 0.9**beta1_power
            text += ". Adam's beta1 is lowered for the fewer steps, "
            text += f"for example from 0.9 to {beta1:.2g}"
        return f"{text}. The trainer's logs show the config's learning rate"

    def _model(self) -> str:
        """The `model` line. Unlike the others, it reports what was observed and not planned."""
        if not self.received.first_step_samples:
            return "Atoll can't see the model's input, so it can't check the sites' batches"
        samples = self.received.first_step_samples
        later = ", before batches were sliced" if self._has_slices else ""
        return (
            f"the model received {samples:,} sample{'s' * (samples > 1)} in the first step{later}"
        )

    def _start(self) -> str:
        """Whether the model counts as new, which Atoll mostly guesses from its norm layers."""
        if self.run.scaling.is_new_model:
            return (
                "Atoll treats the model as new. If it is pretrained, "
                f"{TO_START.format('pretrained')}"
            )
        if self.run.extent.is_lora:  # there is no doubt
            return ""
        return f"Atoll treats the model as pretrained. If it is new, {TO_START.format('new')}"

    def _data(self, plan: Plan) -> str:
        reading, data = plan.assignment.reading, plan.job.data
        stream = f". {WHOLE_STREAM}" if data.is_loop_stream or data.order == "stream" else ""
        if self.run.adds_up:  # the run's length is the sum of several datasets' epochs
            order = 'each site has its own data, so epochs add up ([run] data = "same" counts one)'
        elif self._has_slices:
            order = f"all sites use the same order, and take different samples{stream}"
        elif reading == "leased" and self.run.lease_items:  # the syncer does hand out batches
            order = "each site trains on different batches from the loader"
        elif reading == "interleaved" and data.order == "stream":
            order = (
                "the sites take turns with the stream's samples, from the run's current "
                f"position{stream}"
            )
        elif reading == "interleaved" and self.run.shares_data:
            order = (
                f"the sites take turns with the batches, from the run's current position{stream}"
            )
        elif data.order == "unknown" or data.is_loop_stream:  # Atoll can't reorder these
            order = "the script chooses its samples by itself"
        else:
            order = "each site reads all of its samples, in its own order"
        return f"{order}. The script's random seed is replaced"


def lines_of(sites: Mapping[str, SiteChanges]) -> list[str]:
    """The lines for all these sites, merged. A line names its sites unless it applies to all."""
    names: dict[str, dict[str, list[str]]] = {}  # the sites' names, by subject and then by text
    for name, changes in sites.items():
        for subject, text in changes.by_subject().items():
            names.setdefault(subject, {}).setdefault(text, []).append(name)
    lines = []
    for subject, by_text in names.items():
        for text, who in by_text.items():
            label = "" if len(who) == len(sites) else f"{enumerated(who)}: "
            lines.append(f"{subject:6} {label}{text}")
    return lines
