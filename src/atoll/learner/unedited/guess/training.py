"""Guesses whether a training is reinforcement learning, for which Atoll leaves the batch size and
the learning rate unchanged.

Imported packages don't count as evidence, because supervised scripts also evaluate in simulators. A
temperature alone doesn't count either, because distillation and contrastive losses have one too.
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
"""Together with a temperature, these arguments show that the model trains on its own output."""
ALGORITHMS = {"a2c", "ddpg", "dqn", "grpo", "ppo", "reinforce", "rloo", "sac", "td3"}


def guess_training(trainer: object = None) -> Training:
    """Returns "reinforcement" if the trainer has rewards or samples from its model, and otherwise
    "supervised".

    Without a trainer, the result is "reinforcement" if a calling file is named after an RL
    algorithm, as `ppo_atari.py` is.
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
