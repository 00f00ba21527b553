"""The study of workers with unlike speeds, with a small model."""

from __future__ import annotations

import pytest

import unlike_speeds
from finetuning.runs import Run


@pytest.mark.slow
def test_workers_of_unlike_speed_share_the_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unlike_speeds, "NUM_STEPS", 30)
    training = unlike_speeds.Mixture(Run("merged", "keep 1/0.3"), hidden=500)
    for order in unlike_speeds.orders_of(training):
        training.carry_out(order)
    steps = [site.steps for _, site in sorted(training.sites.items())]
    assert sum(steps) == 4 * 30 and steps[0] > 3 * steps[3]
    assert training.looks[-1].loss < training.looks[0].loss
