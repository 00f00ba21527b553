"""The run knows how far each seat has read in a stream."""

from __future__ import annotations

from typing import Any

import pytest

from atoll.core.job import Data, Job
from atoll.core.received import Received, SeatProgress
from core.workload.test_batch_check import joined, report

STREAM = Job(Data(8, order="stream"), steps=1000)


def at(position: int) -> Received:
    """What the first site reports in its first life."""
    return Received(progress=SeatProgress(0, 0, position, position, position // 16))


def test_restarted_site_goes_on_from_its_merged_work_and_an_added_one_from_the_furthest() -> None:
    run = joined("ab", STREAM)
    for step in range(1, 41):
        report(run, "a", step=step, tokens=step, received=at(16 * step))
    added = run.join("c", STREAM).run
    assert (added.seat, added.position, added.added_at) == (2, 640, (640,))
    assert run.join("a", STREAM).run.position == 0, "none of its work was merged"


def test_added_site_with_its_own_stream_begins_at_its_first_row() -> None:
    run = joined("ab", STREAM, data="own")
    report(run, "a", received=at(16))
    added = run.join("c", STREAM).run
    assert (added.position, added.added_at) == (0, ())


@pytest.mark.parametrize(
    ("first_batch", "facts", "has_resumed"),
    [
        (1.0, {}, False),
        (2.0, {}, True),
        (1.0, {"has_checkpoint": True}, True),  # at the start of a later epoch
        (1.0, {"has_checkpoint": True, "counts_steps": True}, False),  # only its weights
    ],
)
def test_restarted_loop_only_skips_if_it_has_not_resumed_its_stream(
    first_batch: float, facts: dict[str, Any], has_resumed: bool
) -> None:
    def loop(first_batch: float, **facts: Any) -> Job:
        return Job(Data(8, order="begun_stream", sketch=(first_batch,)), ends_itself=True, **facts)

    run = joined("ab", loop(1.0))
    run.core.state.workload.seats.taken[0].merged_work = 80
    assert run.join("a", loop(first_batch, **facts)).run.has_resumed == has_resumed
