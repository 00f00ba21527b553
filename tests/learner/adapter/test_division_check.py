"""A site says so if its model doesn't receive the divided batch."""

from __future__ import annotations

import pytest
from torch import Size

from atoll.core.job import Data, Job
from atoll.core.placeholders import NO_PLACEHOLDERS, Placeholders
from atoll.learner.adapter.division_check import DivisionCheck


@pytest.mark.parametrize(
    ("later", "warns"),
    [((8, 8), True), ((4, 20), False), ((8, 4), False)],
    ids=["cached batches", "fewer rows with more padding", "the time comes first"],
)
def test_slices(later: tuple[int, int], warns: bool, caplog: pytest.LogCaptureFixture) -> None:
    check = DivisionCheck(Job(), NO_PLACEHOLDERS)
    for shapes in [[Size((8, 8))]] * 9 + [[Size(later)] * 3] * 30:  # it accumulates more later
        check.stepped(shapes, is_sliced=True, num_prefetched=8)
    assert caplog.text.count("still receives whole batches") == warns


@pytest.mark.parametrize(("number", "warns"), [(2, False), (3, False), (12, False), (5, True)])
def test_mark(number: int, warns: bool, caplog: pytest.LogCaptureFixture) -> None:
    """Two processes take three batches of two rows."""
    check = DivisionCheck(Job(Data(2), replicas=2), Placeholders(2, number))
    check.stepped([Size((2, 8))] * 3, is_sliced=False, num_prefetched=0)
    assert ("move the placeholder" in caplog.text) == warns
