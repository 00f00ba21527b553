"""Notices training for which the large outer steps for new models aren't known to be safe.

They were tuned for one AdamW with a learning rate that decays. With them, a GAN's two networks
chase each other, and a constant rate never gets rid of the noise that they amplify
(docs/decisions/0047). Only the learner can see which case it is, so it tells the syncer.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch.optim import Optimizer

from atoll.core.syncer.causes import CONSTANT_RATE, OTHER_OPTIMIZER

CONSTANT_SHARE = 0.25
"""A learning rate is constant if it doesn't change for this share of the run."""
ADAM_KEYS = ("betas", "eps")


class OptimizerWatch:
    """Watches a learner's optimizers. `hint` is empty, or a code from `causes.HINTS`."""

    def __init__(self, optimizers: Sequence[Optimizer]):
        self._optimizers = optimizers
        is_adam = len(optimizers) == 1 and _is_adam(optimizers[0])
        self.hint = "" if is_adam else OTHER_OPTIMIZER
        self._rates: list[object] = []
        self._since = 0.0

    def stepped(self, progress: float) -> None:
        """Look at the learning rates after a step."""
        if self.hint:
            return
        rates = [group.get("lr", 0) for group in self._optimizers[0].param_groups]
        # A rate in a tensor is there to be changed, and reading it would wait for the GPU.
        if not all(isinstance(rate, int | float) for rate in rates) or rates != self._rates:
            self._rates, self._since = rates, progress
        elif progress >= self._since + CONSTANT_SHARE:
            self.hint = CONSTANT_RATE


def _is_adam(optimizer: Optimizer) -> bool:
    """Judged by its settings, because libraries have many names and wrappers for it."""
    has_moments = all(key in group for group in optimizer.param_groups[:1] for key in ADAM_KEYS)
    return has_moments and "muon" not in type(optimizer).__name__.lower()
