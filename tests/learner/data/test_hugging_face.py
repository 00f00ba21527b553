"""Streams of the `datasets` library with `learner.streams`: no row is lost or repeated."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from atoll.learner import DataError, Learner
from learner.data.lending import join, wait
from learner.data.test_streams import StreamLender, syncer

__all__ = ["join", "syncer"]  # fixtures

pytestmark = pytest.mark.heavy
datasets = pytest.importorskip("datasets")
ROWS, STREAMS, FILES = 4000, 2, 4
"""The library reads a thousand rows ahead. A shorter stream would hide rows lost by that."""


def made_of(how: str) -> Any:
    rows = datasets.Dataset.from_dict({"number": list(range(ROWS))})
    stream = rows.to_iterable_dataset(num_shards=FILES)
    if "mapped" in how:
        stream = stream.map(lambda row: {"square": row["number"] ** 2})
    if "filtered" in how:
        stream = stream.filter(lambda row: row["number"] % 5 > 0)
    return stream.batch(3) if "batched" in how else stream


def numbers(item: dict[str, Any]) -> list[int]:
    found = item["number"]
    return found if isinstance(found, list) else [found]


def read(learner: Learner, how: str, num_rows: int) -> tuple[list[int], str]:
    """Read a stream with a step per row. Returns the rows, and the position."""
    shard = next(learner.streams(STREAMS))
    assert not shard.is_repeat
    stream = made_of(how).shard(num_shards=STREAMS, index=shard.index)
    found: list[int] = []
    for item in shard.read(stream):
        found += numbers(item)
        learner.step(tokens=1)
        if len(found) >= num_rows:
            return found, shard.position
    learner.step(tokens=1)
    return found, shard.position


@pytest.mark.parametrize("how", ["plain", "mapped", "filtered", "mapped, filtered, batched"])
def test_stream_continues_with_the_next_row_in_other_processes(
    syncer: StreamLender,  # the fixture
    join: Callable[[], Learner],
    how: str,
) -> None:
    stream = made_of(how).shard(num_shards=STREAMS, index=0)
    expected = [number for item in stream for number in numbers(item)]
    assert len(expected) >= 0.8 * ROWS / STREAMS
    trained: list[int] = []
    for num_rows in (200, 900, ROWS):
        learner = join()
        rows, position = read(learner, how, num_rows)
        trained += rows
        end = (position, num_rows == ROWS)  # it may report the last position before the end
        wait(lambda end=end: [told[1:] for told in syncer.told[-1:]] == [end])  # type: ignore[misc]
        learner.close(0.0)
        syncer.start, syncer.granted, syncer.positions = position, {}, []
    assert trained == expected


def test_library_that_resumes_at_the_wrong_row_is_refused_with_the_fix(
    syncer: StreamLender, join: Callable[[], Learner], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(datasets, "__version__", "5.0.0")
    with pytest.raises(
        DataError, match=r"datasets 5\.0\.0 resumes a stream at the wrong row.*>=5\.1"
    ):
        read(join(), "plain", 1)
