"""Guests in a run with a real model, judged by its held-out loss."""

from __future__ import annotations

from dataclasses import replace

import pytest

from liars import Cast, loss_of

pytestmark = pytest.mark.heavy


def test_lying_guests_do_little_harm_and_honest_ones_help() -> None:
    """The guests are the majority, turn late, and are alone while the trusted learner hangs."""
    cast = Cast(num_trusted=1, num_guests=2, num_steps=200)
    alone = loss_of(replace(cast, num_guests=0))
    assert loss_of(cast) < alone
    for lie in ("the opposite, 3 times as strong", "40% work, the rest noise"):
        assert loss_of(replace(cast, lie=lie)) < 1.02 * alone, lie
