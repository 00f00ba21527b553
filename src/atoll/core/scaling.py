"""What the syncer and the learners both need for scaling a fine-tune's learning rate.

`workload/learning_rate.py` explains the rule, and `learner/scaled_steps.py` applies it.
"""

from __future__ import annotations

import math
from typing import NamedTuple

FINE_TUNE, NEW_MODEL, UNCHECKED, REWARDS = "fine_tune", "new_model", "unchecked", "rewards"
NEW_GAME = "new_game"
"""What a learner says about its training when it joins. The last is a new model with several
optimizers, such as a GAN."""
NOT_NEW = (FINE_TUNE, UNCHECKED, REWARDS)
NO_LIMIT = 1e18
LEARNING_RATE_METRIC = "learning_rate"
"""The metric in which a loop reports its schedule's rate."""
OUTER_MOMENTUM = 0.3
MOST_SITES_WITHOUT_MOMENTUM = 2
"""Momentum lengthens every merge, also if the rate is already as high as the model tolerates. Two
sites need no help, because their factor is at most 2 (docs/decisions/recipe.md)."""
HIGHEST_BETA2 = 0.995
"""In bf16, a slower decay of Adam's state would be rounded away."""


class Scaling(NamedTuple):
    """What a site does to its optimizer's settings during each step."""

    rate_factor: float = 1.0
    momentum_power: float = 1.0
    """Adam's beta1 is raised to this power."""
    learning_rate_limit: float = NO_LIMIT
    """Its schedule's rate counts as at most this (`workload/loops.py`)."""
    beta2_power: float = 1.0


def outer_momentum(num_sites: int) -> float:
    """That of a fine-tune that begins with so many sites."""
    return OUTER_MOMENTUM if num_sites > MOST_SITES_WITHOUT_MOMENTUM else 0.0


def scaled_learning_rate(rate: float, factor: float, ceiling: float) -> float:
    """The rate of a step. The factor may lower any rate, but lifts none above the ceiling."""
    return min(rate * factor, max(rate, ceiling))


def scaled_beta2(beta2: float, power: float) -> float:
    """Adam's beta2 for a step. One that is high already stays."""
    return max(beta2, min(HIGHEST_BETA2, math.pow(beta2, power)))
