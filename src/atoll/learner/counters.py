"""Counts a training loop's steps and tokens, times its steps, and keeps its latest metrics.

`LearnerRuntime` (`runtime.py`) updates these at each step, and reports them to the syncer. A step's
token count and metrics may be tensors on a GPU. Reading those would stall the loop, so they are
only added once they have arrived, usually at a later step.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise

from torch import Tensor

from atoll.common.protocol.limits import MAX_METRICS
from atoll.core.messages import RunProgress
from atoll.learner.device_scalars import DeviceScalars, Scalar

STEP_TIME_WEIGHT = 0.2
"""Weight of the latest step in the moving average of the step time."""
RUNNING_TOTAL_STEPS = 6
"""After this many steps we can tell whether the loop passes a running total as `tokens`."""
TOKENS = ""
"""The key of the token count among a step's metrics. No metric has an empty name."""


class Counters:
    """This process's training counters, since it joined the run."""

    def __init__(self) -> None:
        self.step = 0
        """How many steps the optimizer has applied."""
        self.skipped = 0
        """How many steps in a row the loop has reported with `applied=False`."""
        self.tokens = 0
        """The tokens of all steps whose numbers have arrived from the GPU."""
        self.metrics: Mapping[str, Scalar] = {}
        """Metrics for display: the latest loss and the values passed to `queue_metric`."""
        self.step_s = 0.0
        """The moving average of the step time; 0 until the second step."""
        self.last_step_at_s = 0.0
        """When the last step ended, by `time.monotonic`; 0 before the first step. After a pause,
        the runtime moves this forward, so that the pause doesn't count as part of the next step.
        """
        self._pending = DeviceScalars()
        """The token counts and metrics that are still on their way from the GPU."""
        self._next_metrics: dict[str, Scalar] = {}
        """Metrics to record with the next step."""
        self._first_tokens: list[int] = []
        """The token counts of the first steps, for `_refuse_running_total`."""

    def count_step(self) -> None:
        """Count a step that has just ended, and update the step time."""
        now_s = time.monotonic()
        if self.last_step_at_s:
            took_s = now_s - self.last_step_at_s
            average_s = self.step_s or took_s
            self.step_s = average_s + STEP_TIME_WEIGHT * (took_s - average_s)
        self.step += 1
        self.last_step_at_s = now_s

    def has_room_for(self, name: str) -> bool:
        """Whether this metric stays within `MAX_METRICS`. One place is reserved for the loss."""
        known = {*self.metrics, *self._next_metrics, "loss"}
        return name in known or len(known) < MAX_METRICS

    def queue_metric(self, name: str, number: Scalar) -> None:
        """Record a metric together with the next step."""
        self._next_metrics[name] = number

    def record_tokens_and_metrics(self, tokens: Scalar, loss: Scalar | None) -> None:
        """Record a step's numbers now, or at a later step if any are still on the GPU."""
        metrics, self._next_metrics = self._next_metrics, {}
        if loss is not None:
            metrics["loss"] = loss
            if isinstance(loss, Tensor) and loss.requires_grad:
                metrics["loss"] = loss.detach()  # don't keep the autograd graph alive
        on_device = any(
            isinstance(metric, Tensor) and not metric.is_cpu for metric in metrics.values()
        )
        are_earlier_steps_waiting = len(self._pending) > 0
        if type(tokens) is int and not on_device and not are_earlier_steps_waiting:
            self._add_numbers(tokens, metrics)
            return
        self._pending.give({TOKENS: tokens, **metrics})
        self._add_arrived(self._pending.take())

    def wait_for_device(self) -> None:
        """Wait until the numbers of all steps have arrived from the GPU, and record them."""
        self._add_arrived(self._pending.wait_and_take())

    def _add_arrived(self, groups: Iterable[dict[str, float]]) -> None:
        """Record the steps whose numbers have arrived from the GPU."""
        for metrics in groups:
            self._add_numbers(metrics.pop(TOKENS), metrics)

    def _add_numbers(self, tokens: float, metrics: Mapping[str, Scalar]) -> None:
        """Record one step's tokens and metrics. Raises ValueError for an implausible token
        count.
        """
        tokens = round(tokens)
        has_never_had_tokens = tokens == 0 and self.tokens == 0
        if tokens < 0 or has_never_had_tokens:
            raise ValueError(
                f"step(tokens={tokens}): a step without tokens can't be merged. Pass the total "
                "token count across micro-batches, or applied=False for a skipped step. If you "
                "pass a Trainer's num_input_tokens_seen, set include_num_input_tokens_seen. With "
                "atoll.attach, pass the same model that the loop calls"
            )
        if len(self._first_tokens) < RUNNING_TOTAL_STEPS:
            self._first_tokens.append(tokens)
            _refuse_running_total(self._first_tokens)
        self.tokens += tokens
        if metrics:  # make a new mapping, because the driver may be reading the old one
            self.metrics = {**self.metrics, **metrics}


class ProgressEstimate:
    """Extrapolates the run's progress between two messages from the syncer."""

    def __init__(self) -> None:
        self._progress = 0.0
        """The last result of `update`."""
        self._merged = 0
        """How much of the run's length was merged then, in tokens or steps."""
        self._budget = 0
        """The run's length then, in the same unit."""

    def update(self, run: RunProgress, step: int) -> float:
        """Return the progress from 0 to 1 after this learner's step number `step`. It only
        decreases after a rollback, or if the run was made longer.
        """
        if run.budget > 0:
            share = run.done_after(step)
            may_decrease = run.merged < self._merged or run.budget > self._budget
            self._merged, self._budget = run.merged, run.budget
            self._progress = share if may_decrease else max(self._progress, share)
        return self._progress


def _refuse_running_total(first_tokens: Sequence[int]) -> None:
    """Raise if the token counts of the first steps look like a running total: 100, 200, 300, ...

    A running total would end the run early, and the syncer can't detect it if all sites make the
    same mistake.
    """
    grows = all(later - earlier > first_tokens[0] / 2 for earlier, later in pairwise(first_tokens))
    if len(first_tokens) == RUNNING_TOTAL_STEPS and grows:
        raise ValueError(
            f"step(tokens=...) got {', '.join(map(str, first_tokens))} in its first steps: that "
            "looks like a running total. Pass only this step's token count"
        )
