"""A short run is told what would help. studies/tests/test_trials.py checks the thresholds."""

from __future__ import annotations

import pytest

from atoll.core.quality import UNKNOWN, Extent, short_run_warning


@pytest.mark.parametrize(
    ("run", "said"),
    [
        (Extent(False, 3, 60, 11), "can need 500 steps at each, and this one has 60: train longer"),
        (Extent(False, 16, 20, 5, is_lora=True), "a LoRA fine-tune at 16 sites can need 60 steps"),
        (Extent(False, 4, 2000, 5), "10 merges, and this one has 5: train longer, use faster"),
        (Extent(True, 8, 2000, 20), "only merge every 100 steps"),
    ],
)
def test_short_run_gets_one_sentence(run: Extent, said: str) -> None:
    warning = short_run_warning(run)
    assert said in warning and ". " not in warning
    assert ("rate_factor" in warning) == run.is_new_model


def test_faster_links_are_not_advised_if_the_rounds_are_short_already() -> None:
    assert short_run_warning(Extent(False, 2, 60, 7)).endswith("has 7: train longer")


@pytest.mark.parametrize(
    "run",
    [
        UNKNOWN,
        Extent(False, 1, 5, 1),
        Extent(False, 4, 30, 6, is_lora=True),
        Extent(False, 4, 498, 50),
        Extent(True, 8, 10**6, 10**5),
    ],
)
def test_other_runs_are_told_nothing(run: Extent) -> None:
    assert not short_run_warning(run)
