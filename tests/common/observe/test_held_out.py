"""The warning that a held-out loss has risen."""

from __future__ import annotations

from typing import Any

from atoll.common.observe.held_out import HeldOutWatch


def test_each_site_is_compared_with_its_own_best_and_the_words_stay() -> None:
    watch = HeldOutWatch()

    def warnings(**losses: float) -> list[str]:
        learners: Any = {name: {"figures": {"eval_loss": loss}} for name, loss in losses.items()}
        return watch.warnings({"learners": learners})

    assert warnings(a=2.0, b=9.0) == warnings(a=1.0, b=8.0) == warnings(a=1.2, b=9.0) == []
    (said,) = warnings(a=1.5, b=9.0)
    assert "at a has risen from 1 to 1.5" in said and "rate_factor = 1" in said
    assert warnings(a=3.0, b=30.0) == warnings() == [said]
    assert warnings(a=1.1, b=8.0) == []
