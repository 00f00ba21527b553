"""What the syncer and the learners both need for scaling a fine-tune's learning rate.

`syncer/scaling.py` explains the rule, and `learner/scaled_steps.py` applies it.
"""

from __future__ import annotations

FINE_TUNE, NEW_MODEL, UNCHECKED, REWARDS = "fine_tune", "new_model", "unchecked", "rewards"
"""What a learner says about its training when it joins. Older learners say nothing."""
NOT_NEW = (FINE_TUNE, UNCHECKED, REWARDS)

FACTOR_PER_SITE = 0.7
"""1 minus a fine-tune's outer momentum, which carries the model the rest of the way."""
SCALED = (
    "the learning rate is now {factor:g} times the config's, because the sites divide the run's "
    "steps ([run] rate_factor). The trainer's own logs still show the config's rate"
)
