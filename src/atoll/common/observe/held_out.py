"""Warns if the held-out loss that a site's trainer reports has risen by more than noise.

For a fine-tune, Atoll scales up the learning rate and the size of its merges, which some models
don't tolerate. Atoll can't know what the loss would do on one machine, so the warning only reports
what was measured.
"""

from __future__ import annotations

from atoll.common.observe.status import Status

HELD_OUT = ("eval_loss", "val_loss", "val/loss", "valid_loss", "validation_loss")
"""The names under which trainers report their held-out loss. They evaluate the merged model."""
JUMP = 1.25
"""If the held-out loss exceeds the best one by more than this factor, it isn't just noise."""
ADVICE = (
    "If it doesn't rise on one machine, lower the learning rate, or set rate_factor = 1 under [run]"
)


def is_ruined(loss: float, best: float) -> bool:
    """Whether the held-out loss is clearly worse than the best one so far."""
    return 0 < JUMP * best < loss


class HeldOutWatch:
    """Tracks each site's best held-out loss. Call `warnings` with every new status.

    Sites may have different held-out data, so each site is only compared with itself.
    """

    def __init__(self) -> None:
        self._best: dict[str, float] = {}
        self._risen: dict[str, str] = {}

    def warnings(self, status: Status) -> list[str]:
        """A list with at most one warning. Its text stays the same until that site's loss falls
        again.
        """
        for name, learner in status["learners"].items():
            metrics = learner["figures"]
            loss = next((metrics[key] for key in HELD_OUT if key in metrics), None)
            if loss is None:
                continue
            best = self._best[name] = min(loss, self._best.get(name, loss))
            if is_ruined(loss, best):
                risen = f"the held-out loss at {name} has risen from {best:.3g} to {loss:.3g}"
                self._risen.setdefault(name, f"{risen}. {ADVICE}")
            else:
                self._risen.pop(name, None)
        return list(self._risen.values())[:1]
