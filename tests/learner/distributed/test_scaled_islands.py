"""Real sites of a fine-tune take larger steps, however their optimizer is sharded or wrapped."""

from __future__ import annotations

from pathlib import Path

import pytest

from learner.distributed.test_together import Islands, islands

SITE = Path(__file__).with_name("scaled_process.py")
__all__ = ["islands"]  # a fixture
# The automatic factor follows the sites' speeds, which a busy machine makes unequal.
SETTINGS = {"run": {"rate_factor": 1.4}, "protocol": {"silence_s": 60.0}}


@pytest.mark.slow
@pytest.mark.parametrize("islands", [SETTINGS], indirect=True, ids=[""])
@pytest.mark.parametrize(
    "how",
    [
        "fsdp",
        pytest.param("zero2", marks=pytest.mark.heavy),
        pytest.param("zero3", marks=pytest.mark.extended),
    ],
)
def test_processes_scale_the_same_steps_and_show_the_configs_rate(
    islands: Islands, how: str
) -> None:
    """Both sites use loss scaling, except under DeepSpeed."""
    islands.start_each([str(SITE), str(islands.home), "a", "plain", "100000"], "a", 1)
    islands.wait("a merge", lambda: max(islands.versions()) > 0)
    islands.start_each([str(SITE), str(islands.home), "b", how, "60"], "b", 2)
    islands.wait_for_all(["b"])
    first, second = islands.ends("b")
    assert first == second
    assert max(first["moved"]) == 1.4 and set(first["shown"]) == {1.0}
    assert first["moved"][0] == 0.1, "it joined late, so it warms up"
    assert "1.4 times the config's" in islands.logs()
