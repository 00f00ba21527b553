"""The learning rate over a run's progress."""

from __future__ import annotations

import pytest

from atoll.demo.trainer.settings import OptimizerSettings
from atoll.demo.trainer.step import learning_rate_at, learning_rate_factor


def test_warm_up_rises_in_a_straight_line_from_zero() -> None:
    settings = OptimizerSettings(warmup_share=0.2)
    assert learning_rate_factor(0.0, settings) == 0.0
    assert learning_rate_factor(0.1, settings) == pytest.approx(0.5)
    assert learning_rate_factor(0.2, settings) == pytest.approx(1.0)


def test_schedule_without_warm_up_starts_at_the_full_rate() -> None:
    assert learning_rate_factor(0.0, OptimizerSettings(warmup_share=0.0)) == 1.0


def test_the_rate_falls_to_a_tenth() -> None:
    settings = OptimizerSettings(warmup_share=0.0)
    assert learning_rate_factor(0.5, settings) == pytest.approx(0.55)
    assert learning_rate_factor(1.0, settings) == pytest.approx(0.1)


def test_the_rate_never_rises_after_the_warm_up() -> None:
    settings = OptimizerSettings(warmup_share=0.1)
    factors = [learning_rate_factor(place / 100, settings) for place in range(10, 101)]
    assert factors == sorted(factors, reverse=True)


def test_rate_is_the_factor_times_the_highest() -> None:
    settings = OptimizerSettings(learning_rate=0.5, warmup_share=0.5)
    assert learning_rate_at(0.25, settings) == pytest.approx(0.25)


@pytest.mark.parametrize("progress", [-0.1, 1.1, float("nan")])
def test_progress_outside_the_run_is_refused(progress: float) -> None:
    with pytest.raises(ValueError, match="between 0 and 1"):
        learning_rate_factor(progress, OptimizerSettings())
