"""The run knows how far each seat has read in a stream, also after a restart of the syncer."""

from __future__ import annotations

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
