"""A run that is shorter than our good trials is told what to expect."""

from __future__ import annotations

import pytest

from atoll.core.quality import UNKNOWN, Extent, Trial, is_short, outlook

TRIALS = (
    Trial(Extent(False, 2, 30, 6), 92, 99),
    Trial(Extent(False, 4, 30, 6), 33, 97),
    Trial(Extent(False, 4, 60, 11), 95, 99),  # by luck, as the next one shows
    Trial(Extent(False, 4, 120, 19), 86, 105),
    Trial(Extent(False, 4, 500, 12), 70, 70),
    Trial(Extent(False, 4, 500, 55), 96, 100),
    Trial(Extent(True, 8, 500, 60), 7, 8),
    Trial(Extent(True, 8, 2000, 200), 2, 3),
)


@pytest.mark.parametrize(
    ("run", "said"),
    [
        (Extent(False, 4, 40, 8), "short for 4 sites. With 30 steps and 6 merges"),
        (Extent(False, 3, 60, 11), "With 500 steps, they stayed above 90%. More steps"),
        (Extent(False, 16, 100, 15), "at each of 4 sites, our small fine-tunes kept 86 to 105%"),
        (Extent(False, 4, 2000, 10), "merge seldom. With 500 steps and 12 merges"),
        (Extent(False, 2, 10, 2), "kept 92 to 99% of one machine's gain. More steps"),
        (Extent(True, 2, 300, 40), "ended 7 to 8% above one machine's loss. With 2,000 steps"),
    ],
)
def test_short_run_gets_the_nearest_results(run: Extent, said: str) -> None:
    assert is_short(run, TRIALS) and said in outlook(run, TRIALS)


@pytest.mark.parametrize(
    "run",
    [
        UNKNOWN,
        Extent(False, 1, 5, 1),
        Extent(False, 2, 30, 5),
        Extent(False, 4, 498, 50),
        Extent(True, 8, 10**6, 10**4),
    ],
)
def test_other_runs_are_told_nothing(run: Extent) -> None:
    assert not is_short(run, TRIALS)
