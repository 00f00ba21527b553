"""`learner.streams` with a scripted syncer: which stream comes, and from which position."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import pytest

from atoll.core.messages import Granted
from atoll.learner import DataError, Learner
from atoll.learner.data import streams as streams_module
from learner.data.lending import LIMIT_S, SETTINGS, Lender, join, wait

__all__ = ["join"]  # a fixture


class Lines:
    """A stream that can save its position and continue there."""

    def __init__(self, length: int):
        self.length = length
        self.next = 0

    def __iter__(self) -> Iterator[int]:
        while self.next < self.length:
            self.next += 1
            yield self.next - 1
        self.next = 0

    def state_dict(self) -> dict[str, int]:
        return {"next": self.next}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.next = state["next"]


@dataclass
class StreamLender(Lender):
    """Grants each stream once, one after another."""

    streams: int = 2
    start: str = ""

    def settings(self) -> dict[str, Any]:
        return {**super().settings(), "data": {"num_streams": self.streams}}

    def num_to_grant(self, num_wanted: int, num_waiting: int) -> int:
        return 0 if num_waiting or len(self.granted) == self.streams else 1

    def new_lease(self, number: int) -> Granted:
        return Granted(number, 0, 0, 0, stream=number - 1, position=self.start)


@pytest.fixture
def syncer() -> Iterator[StreamLender]:
    with closing(StreamLender(SETTINGS)) as made:
        yield made


def at(place: int) -> str:
    return json.dumps({"next": place})


def test_positions_come_from_the_stream_and_follow_steps(
    syncer: StreamLender, join: Callable[[], Learner]
) -> None:
    learner = join()
    shard = next(learner.streams(2))
    assert (shard.index, shard.position, shard.is_repeat) == (0, "", False)
    reader = shard.read(Lines(9))
    assert [next(reader), next(reader)] == [0, 1]
    time.sleep(0.2)
    assert syncer.told == []
    learner.step(tokens=8)
    wait(lambda: syncer.told == [(1, at(2), False)])
    assert syncer.positions[0].tokens == 8


def test_reading_continues_at_the_position_of_the_lease(
    syncer: StreamLender, join: Callable[[], Learner]
) -> None:
    syncer.start = at(5)
    assert next(next(join().streams(2)).read(Lines(9))) == 5


def test_next_stream_is_only_leased_at_the_end_of_the_last(
    syncer: StreamLender, join: Callable[[], Learner]
) -> None:
    learner, seen = join(), []
    for shard in learner.streams(2):
        for item in shard.read(Lines(4)):
            seen.append((shard.index, item, shard.is_repeat))
            ahead = len(syncer.granted) - shard.index - 1
            assert shard.is_repeat or not ahead, "the next one is not held ahead"
            learner.step(tokens=8)
            time.sleep(0.02)
        if shard.index == 1:
            break
    assert [each for each in seen if not each[2]] == [
        (s, i, False) for s in (0, 1) for i in range(4)
    ]
    assert {index for index, _, is_repeat in seen if is_repeat} <= {0}
    wait(lambda: (1, at(4), True) in syncer.told)
    assert {each.lease for each in syncer.positions} == {1, 2}, "repeats tell nothing"


def test_last_stream_is_repeated_if_none_is_free(
    syncer: StreamLender, join: Callable[[], Learner]
) -> None:
    syncer.streams = 1
    learner, repeats = join(), 0
    for shard in learner.streams(1):
        repeats += shard.is_repeat
        for _ in shard.read(Lines(3)):
            learner.step(tokens=8)
        if repeats == 2:
            break
    assert repeats == 2


@pytest.mark.parametrize(
    ("start", "length", "items_in_a_step"),
    [(at(4), 4, 1), ("", 3, 4)],
    ids=["left at its last item", "shorter than a step"],
)
def test_stream_that_ends_before_a_step_does_not_count_as_empty(
    syncer: StreamLender,
    join: Callable[[], Learner],
    start: str,
    length: int,
    items_in_a_step: int,
) -> None:
    syncer.start = start
    learner, num_items = join(), 0
    for shard in learner.streams(2):
        for _ in shard.read(Lines(length)):
            num_items += 1
            if num_items % items_in_a_step == 0:
                learner.step(tokens=8)
        if num_items >= 4:
            break
    wait(lambda: (1, start, True) in syncer.told)


def test_unfinished_stream_comes_again(syncer: StreamLender, join: Callable[[], Learner]) -> None:
    learner = join()
    streams = learner.streams(2)
    reader = next(streams).read(Lines(9))
    next(reader)
    learner.step(tokens=8)
    again = next(streams)
    assert (again.index, again.position) == (0, at(1))
    assert next(again.read(Lines(9))) == 1


def test_loop_can_acknowledge_its_own_positions(
    syncer: StreamLender, join: Callable[[], Learner]
) -> None:
    learner = join()
    shard = next(learner.streams(2))
    shard.acknowledge("file 3, line 7")
    learner.step(tokens=8)
    shard.finish()
    learner.step(tokens=8)
    wait(lambda: syncer.told[-1:] == [(1, "file 3, line 7", True)])
    with pytest.raises(DataError, match="too long"):
        shard.acknowledge("x" * 5000)


def test_new_life_gets_a_new_lease(syncer: StreamLender, join: Callable[[], Learner]) -> None:
    learner = join()
    streams = learner.streams(2)
    shard = next(streams)
    reader = shard.read(Lines(1000))
    next(reader)
    syncer.void = {1}
    syncer.say(incarnation=2)
    wait(lambda: learner.incarnation == 2)
    assert list(reader) == [], "what this life has no lease for is left"
    deadline_s = time.monotonic() + LIMIT_S
    while (shard := next(streams)).is_repeat:
        assert time.monotonic() < deadline_s
        for _ in shard.read(Lines(1000)):
            learner.step(tokens=8)
            time.sleep(0.01)
    assert (shard.index, shard.incarnation) == (1, 2)


def test_invalid_streams_are_refused(
    syncer: StreamLender, join: Callable[[], Learner], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams_module, "FIRST_LEASE_S", 0.2)
    learner = join()
    with pytest.raises(DataError, match=r"streams\(3\).*shares 2 streams"):
        learner.streams(3)
    with pytest.raises(DataError, match=r"use learner\.streams"):
        learner.batches([1, 2], 1)
    shard = next(learner.streams(2))
    with pytest.raises(DataError, match=r"no state_dict: use stream\.acknowledge"):
        next(shard.read([1, 2]))


def test_more_learners_than_streams_cause_a_warning(
    syncer: StreamLender, join: Callable[[], Learner], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams_module, "FIRST_LEASE_S", 0.2)
    syncer.lends = False
    with pytest.raises(DataError, match="at least as many streams as sites"):
        next(join().streams(2))


def test_empty_stream_causes_a_warning(syncer: StreamLender, join: Callable[[], Learner]) -> None:
    def read_empty(learner: Learner) -> None:
        for shard in learner.streams(2):
            list(shard.read(Lines(0)))

    with pytest.raises(DataError, match="stream 0 is empty"):
        read_empty(join())
