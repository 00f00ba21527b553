"""The run knows how far each seat has read in a stream, also after a restart of the syncer."""

from __future__ import annotations

from typing import Any

import pytest

from atoll.core import events as ev
from atoll.core.job import Data, Job
from atoll.core.received import Received
from atoll.core.syncer.core import SyncerCore
from core.workload.test_batch_check import joined, report

STREAM = Job(Data(8, order="stream"), steps=1000)


def test_restarted_site_goes_on_from_the_log_and_an_added_one_from_the_furthest_row() -> None:
    run = joined("ab", STREAM)
    for step in range(1, 41):
        report(run, "a", step=step, tokens=step, received=Received(stream_position=16 * step))
    report(run, "b", received=Received(stream_position=16), leaving="it was told to", is_done=False)
    assert run.join("c", STREAM).run.stream_position == 16, "it replaces b"
    added = run.join("d", STREAM).run
    assert (added.seat, added.stream_position, added.added_at) == (2, 640, (640,))
    assert run.join("a", STREAM).run.stream_position == 16 * 24, "its last work is lost"

    restarted = SyncerCore(run.core.settings, run.core.run)
    for each in run.records:
        restarted.handle(0.0, ev.RecordRecovered(each.number, each.kind, each.fields))
    assert restarted.state.workload.seats == run.core.state.workload.seats


def test_added_site_with_its_own_stream_begins_at_its_first_row() -> None:
    run = joined("ab", STREAM, data="own")
    report(run, "a", received=Received(stream_position=16))
    added = run.join("c", STREAM).run
    assert (added.stream_position, added.added_at) == (0, ())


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
