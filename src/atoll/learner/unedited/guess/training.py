"""Guesses whether a training learns by reinforcement, from what it does.

An import is no evidence: supervised scripts evaluate in simulators. Neither is a temperature alone,
which distillation and contrastive losses have too.
"""

from __future__ import annotations

import inspect
import re
from pathlib import PurePath
from traceback import walk_stack

from atoll.core.settings import Training

REWARDS = ("reward_funcs", "reward_model", "judge", "num_generations")
"""Attributes of TRL's trainers that score the model's own samples, and of their configs."""
SAMPLE_LENGTHS = ("max_completion_length", "max_new_tokens")
"""Beside a temperature, these show that the model is trained on samples of its own."""
ALGORITHMS = {"a2c", "ddpg", "dqn", "grpo", "ppo", "reinforce", "rloo", "sac", "td3"}


def guess_training(trainer: object = None) -> Training:
    """`reinforcement` if this trainer has rewards, or samples from its model. Without a trainer: if
    the code that has led to this call is named after such an algorithm, as `ppo_atari.py` is.
    """
    if trainer is None:
        files = (frame.f_code.co_filename for frame, _ in walk_stack(inspect.currentframe()))
        words = {word for file in files for word in re.split(r"[\W_]", PurePath(file).stem.lower())}
        return "reinforcement" if words & ALGORITHMS else "supervised"
    args = getattr(trainer, "args", None)
    rewards = (getattr(owner, name, None) for owner in (trainer, args) for name in REWARDS)
    has_rewards = any(value not in (None, [], 0, 1) for value in rewards)
    samples = hasattr(args, "temperature") and any(hasattr(args, name) for name in SAMPLE_LENGTHS)
    return "reinforcement" if has_rewards or samples else "supervised"
