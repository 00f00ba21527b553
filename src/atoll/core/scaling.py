"""The words and the one number that the syncer and the learners share for scaling a fine-tune.

`syncer/scaling.py` explains the rule, and `learner/scaled_steps.py` applies it.
"""

from __future__ import annotations

FINE_TUNE, NEW_MODEL, UNCHECKED, REWARDS = "fine_tune", "new_model", "unchecked", "rewards"
"""What a learner says about its training when it joins. Older learners say nothing."""

FACTOR_PER_SITE = 0.7
"""1 minus a fine-tune's outer momentum, which carries the model the rest of the way."""
SCALED = (
    "the learning rate is now {:g} times the config's, which the trainer goes on logging. "
    "[run] rate_factor sets this"
)
