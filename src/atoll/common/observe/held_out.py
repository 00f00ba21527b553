"""The held-out losses that trainers report, and whether one has risen by more than noise.

Atoll raises a fine-tune's rate and lengthens its merges, which a model may not bear. It can't know
what the loss would do on one machine, so it only says what it has seen.
"""

from __future__ import annotations

from atoll.common.observe.status import Status

HELD_OUT = ("eval_loss", "val_loss", "val/loss", "valid_loss", "validation_loss")
"""What trainers call their held-out loss. They evaluate the merged model."""
JUMP = 1.25
"""If the held-out loss exceeds the best one by more than this factor, it isn't just noise."""
ADVICE = (
    "If it doesn't rise on one machine, lower the learning rate, or set rate_factor = 1 under [run]"
)


def is_ruined(loss: float, best: float) -> bool:
    """Whether the held-out loss is clearly worse than the best one so far."""
    return 0 < JUMP * best < loss


class HeldOutWatch:
    """Sites may have their own held-out data, so each is only compared with itself."""

    def __init__(self) -> None:
        self._best: dict[str, float] = {}
        self._risen: dict[str, str] = {}

    def warnings(self, status: Status) -> list[str]:
        """At most one. Its words stay the same until that site's loss has fallen again."""
        for name, learner in status["learners"].items():
            metrics = learner["figures"]
            for loss in [metrics[key] for key in HELD_OUT if key in metrics][:1]:
                best = self._best[name] = min(loss, self._best.get(name, loss))
                if is_ruined(loss, best):
                    risen = f"the held-out loss at {name} has risen from {best:.3g} to {loss:.3g}"
                    self._risen.setdefault(name, f"{risen}. {ADVICE}")
                else:
                    self._risen.pop(name, None)
        return list(self._risen.values())[:1]
