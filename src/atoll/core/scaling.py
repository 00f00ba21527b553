"""The types and formulas for adjusting a site's optimizer, shared by the syncer and the learners.

The run averages the work of several sites, each with a smaller batch or fewer steps than the user's
config. To get the model that the config would give on one machine, a fine-tune's learning rate and
Adam's betas are adjusted. The syncer chooses a `Scaling` (`workload/learning_rate.py` has the
rule), and each site applies it to its optimizer (`atoll/learner/scaled_steps.py`).
"""

from __future__ import annotations

import math
from typing import NamedTuple

# The kinds of training. A learner reports its kind when it joins.
FINE_TUNE = "fine_tune"
"""A pretrained model, with an optimizer for which we have measured the scaling."""
UNCHECKED = "unchecked"
"""A pretrained model with any other optimizer, or with several."""
REWARDS = "rewards"
"""A pretrained model in reinforcement learning."""
NEW_MODEL = "new_model"
"""A model that starts from random weights."""
NEW_GAME = "new_game"
"""A new model with several optimizers, such as a GAN."""
NOT_NEW = (FINE_TUNE, UNCHECKED, REWARDS)

NO_LIMIT = 1e18
"""The value of `Scaling.learning_rate_limit` if there is no limit."""
LEARNING_RATE_METRIC = "learning_rate"
"""The metric in which a loop reports the learning rate of its own schedule."""
OUTER_MOMENTUM = 0.3
"""The momentum of the syncer's outer optimizer in a fine-tune."""
MOST_SITES_WITHOUT_MOMENTUM = 2
"""Momentum enlarges every merge, even if the learning rate is already as high as the model
tolerates. Two sites can do without, because their learning rate only has to be multiplied by 2 at
most (docs/decisions/recipe.md)."""
HIGHEST_BETA2 = 0.995
"""In bf16, a slower decay of Adam's state would be rounded away."""


class Scaling(NamedTuple):
    """What a site does to its optimizer's settings during each step."""

    rate_factor: float = 1.0
    """The learning rate is multiplied by this."""
    momentum_power: float = 1.0
    """Adam's beta1 is raised to this power."""
    learning_rate_limit: float = NO_LIMIT
    """The schedule's learning rate is capped at this, before `rate_factor` applies
    (`workload/loop_orders.py`)."""
    beta2_power: float = 1.0
    """Adam's beta2 is raised to this power, see `scaled_beta2`."""
    is_new_model: bool = False
    """Whether the run trains from random weights. An Adam that starts late then gets a larger
    `eps` (`learner/fading_eps.py`)."""


def outer_momentum(num_sites: int) -> float:
    """The outer optimizer's momentum for a fine-tune that begins with this many sites."""
    return OUTER_MOMENTUM if num_sites > MOST_SITES_WITHOUT_MOMENTUM else 0.0


def scaled_learning_rate(rate: float, factor: float, ceiling: float) -> float:
    """The learning rate times `factor`, but not lifted above `ceiling`.

    With a factor of 3 and a ceiling of 2e-4, 5e-5 becomes 1.5e-4, 1e-4 becomes 2e-4, and 3e-4
    stays.
    """
    return min(rate * factor, max(rate, ceiling))


def scaled_beta2(beta2: float, power: float) -> float:
    """`beta2 ** power`, but not lifted above `HIGHEST_BETA2`, and never lower than `beta2`."""
    return max(beta2, min(HIGHEST_BETA2, math.pow(beta2, power)))
