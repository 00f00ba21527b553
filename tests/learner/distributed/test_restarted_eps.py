"""After a restart in a pre-training, all of a site's processes give Adam the same larger `eps`."""

from __future__ import annotations

from pathlib import Path

import pytest

from learner.distributed.restarted_process import SLOPES
from learner.distributed.test_together import Islands, islands

__all__ = ["islands"]  # a fixture
SITE = Path(__file__).with_name("restarted_process.py")
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.parametrize(
    "how",
    [
        "fsdp",
        *(pytest.param(how, marks=pytest.mark.extended) for how in ("muon", "zero2", "zero3")),
    ],
)
def test_eps_follows_the_whole_gradient(islands: Islands, how: str) -> None:
    islands.start_each([str(SITE), str(islands.home), how], "a", 2)
    islands.wait_for_all(["a"])
    first, second = islands.ends("a")
    assert first == second and set(first["at_first"]) == {1e-8}
    num_matrices = 1 if how == "muon" else 2
    mean_square = num_matrices * float(SLOPES.square().sum()) / (64 * num_matrices + 8)
    expected = 0.3 * mean_square**0.5 * 0.99**15
    assert first["restarted"][-1] == pytest.approx(expected, rel=0.01)
