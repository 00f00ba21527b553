"""Guesses whether a training learns by reinforcement, from what it does.

An import is no evidence: supervised scripts evaluate in simulators. Neither is a temperature, which
distillation and contrastive losses have too.
"""

from __future__ import annotations

import inspect
import re
from pathlib import PurePath
from traceback import walk_stack

from atoll.core.settings import Training

REWARDS = ("reward_funcs", "reward_model", "judge", "num_generations")
"""Attributes of TRL's trainers that score the model's own samples, and of their configs."""
ALGORITHMS = {"a2c", "ddpg", "dqn", "grpo", "ppo", "reinforce", "rloo", "sac", "td3"}


def guess_training(trainer: object = None) -> Training:
    """`reinforcement` if this trainer has a source of rewards. Without a trainer: if the code that
    has led to this call is named after such an algorithm, as `ppo_atari.py` is.
    """
    if trainer is None:
        files = (frame.f_code.co_filename for frame, _ in walk_stack(inspect.currentframe()))
        words = {word for file in files for word in re.split(r"[\W_]", PurePath(file).stem.lower())}
        return "reinforcement" if words & ALGORITHMS else "supervised"
    owners = (trainer, getattr(trainer, "args", None))
    values = (getattr(owner, name, None) for owner in owners for name in REWARDS)
    return "supervised" if all(value in (None, [], 0, 1) for value in values) else "reinforcement"
