"""Decides when the faults of `atoll chaos` begin, and when its run is stopped.

The *storm* is the period in which faults are injected. A *round* is H training steps, in which
every fragment of the model is merged once. With rounds of 10 s and a storm of 5 minutes:

      0 s   the processes are started
     40 s   all learners are training
     60 s   after `WARM_ROUNDS`, the storm begins
    360 s   the storm ends
    370 s   the last process that was hit has recovered
    387 s   after `SETTLE_ROUNDS` and `SETTLE_S`, the run is stopped

If a process doesn't recover, the run is stopped `HEAL_S` after the storm's end.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from atoll.core.settings import SettingsError
from atoll.demo.file import DemoFile

START_S = 120.0
"""Extra budget, in seconds of training, for learners that start before the others."""
WARM_ROUNDS = 2.0
"""How many rounds to wait before the first fault."""
HEAL_S = 120.0
"""The time allowed for recovery after the storm."""
SETTLE_ROUNDS, SETTLE_S = 1.5, 2.0
"""The wait after the last recovery is the sum of these, so that pending work is merged."""


@dataclass(slots=True)
class StormTimeline:
    """The times of one run with faults, in seconds since its processes were started."""

    round_s: float
    """How long a round takes."""
    length_s: float
    """How long the storm lasts."""
    all_training_s: float = math.inf
    """When all learners were first seen training."""
    begun_s: float = -1.0
    """When the storm began; -1 before that."""

    @property
    def has_begun(self) -> bool:
        return self.begun_s >= 0

    def note_all_training(self, now_s: float) -> None:
        self.all_training_s = min(self.all_training_s, now_s)

    def is_warmed_up(self, now_s: float) -> bool:
        """Whether all learners have trained for long enough that the storm may begin."""
        return now_s >= self.all_training_s + WARM_ROUNDS * self.round_s

    def should_stop(self, now_s: float, recovery_times_s: list[float] | None) -> bool:
        """Whether to stop the run. `recovery_times_s` says when each fault's target recovered. It
        is None while any fault or recovery is still to come.
        """
        since_storm_s = now_s - self.begun_s - self.length_s
        if not self.has_begun or since_storm_s < 0:
            return False
        if since_storm_s > HEAL_S:
            return True
        if recovery_times_s is None:
            return False
        last_recovery_s = max(recovery_times_s, default=self.begun_s + self.length_s)
        return now_s >= last_recovery_s + SETTLE_ROUNDS * self.round_s + SETTLE_S


def with_budget_for_storm(file: DemoFile, minutes: float) -> DemoFile:
    """Return a copy of `file` whose token budget outlasts a storm of `minutes` and the recovery."""
    train, local = file.train, file.local
    if local.min_step_s <= 0:
        raise SettingsError(
            "local.min_step_s is 0: set it, for example to 0.5. Without it, the other sites "
            "train faster when one is killed, and the metrics are wrong"
        )
    steps = (START_S + 60 * minutes + HEAL_S) / local.min_step_s
    steps_per_round = file.syncer.protocol.H
    steps += WARM_ROUNDS * steps_per_round
    budget_tokens = int(steps * local.learners * train.batch_size * train.model.context)
    syncer = file.syncer.with_table("run", budget_tokens=budget_tokens, budget_steps=0)
    return replace(file, syncer=syncer)
