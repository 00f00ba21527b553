"""`learner.streams` with a scripted syncer: which stream comes, and from which position."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest
import torch
from torch import nn

import atoll
import words
from atoll.core.settings import ProtocolSettings
from atoll.learner import DataError, Learner
from atoll.learner.data import streams as streams_module
from atoll.learner.join import SiteOptions
from atoll.tensors import Layout
from atoll.tensors.describe import tensors_of
from learner.scripted_syncer import ScriptedSyncer, greet

SETTINGS = ProtocolSettings(
    M=1, P=2, H=4, tau=1, receipt="keep", beat_s=0.1, silence_s=1.0, retry_s=0.05
)
LIMIT_S = 20.0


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
class StreamingSyncer(ScriptedSyncer):
    """Grants each stream once, one after another."""

    streams: int = 2
    start: str = ""
    lends: bool = True
    granted: dict[int, words.Granted] = field(default_factory=dict)
    told: list[words.DataPosition] = field(default_factory=list)
    void: set[int] = field(default_factory=set)

    def settings(self) -> dict[str, Any]:
        return {**super().settings(), "data": {"num_streams": self.streams}}

    def answer(self, _: ScriptedSyncer, message: object) -> None:
        greet(self, message)
        if isinstance(message, words.DataPosition) and message not in self.told:
            self.told.append(message)
        if isinstance(message, words.WantData) and self.lends:
            begun = {each.lease for each in self.told} | self.void
            if all(lease in begun for lease in self.granted) and len(self.granted) < self.streams:
                number = len(self.granted) + 1
                lease = words.Granted(number, 0, 0, 0, number - 1, self.start)
                self.granted[number] = lease
            for number, lease in self.granted.items():
                if number not in begun:
                    self.say(lease)

    @property
    def positions(self) -> list[tuple[int, str, bool]]:
        return [(each.lease, each.position, each.finished) for each in self.told]


def tiny() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 4))


@pytest.fixture
def syncer() -> Iterator[StreamingSyncer]:
    made = StreamingSyncer(SETTINGS)
    made.on_message = made.answer
    model = tiny()
    layout, tensors = Layout.from_module(model, SETTINGS.P), tensors_of(model)
    made.begin_with(layout, tensors)
    yield made
    made.close()


@pytest.fixture
def join(syncer: StreamingSyncer) -> Iterator[Callable[[], Learner]]:
    made: list[Learner] = []

    def joined() -> Learner:
        options = SiteOptions(join_s=LIMIT_S)
        made.append(atoll.join(tiny(), invite=syncer.invite, name="ann", options=options))
        return made[-1]

    yield joined
    for learner in made:
        learner.close(0.0)


def wait(until: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + LIMIT_S
    while not until():
        assert time.monotonic() < deadline_s, "what was waited for never came"
        time.sleep(0.005)


def at(place: int) -> str:
    return json.dumps({"next": place})


def test_positions_come_from_the_stream_and_follow_steps(
    syncer: StreamingSyncer, join: Callable[[], Learner]
) -> None:
    learner = join()
    shard = next(learner.streams(2))
    assert (shard.index, shard.position, shard.is_repeat) == (0, "", False)
    reader = shard.read(Lines(9))
    assert [next(reader), next(reader)] == [0, 1]
    time.sleep(0.2)
    assert syncer.positions == []
    learner.step(tokens=8)
    wait(lambda: syncer.positions == [(1, at(2), False)])
    assert syncer.told[0].tokens == 8


def test_reading_continues_at_the_position_of_the_lease(
    syncer: StreamingSyncer, join: Callable[[], Learner]
) -> None:
    syncer.start = at(5)
    assert next(next(join().streams(2)).read(Lines(9))) == 5


def test_next_stream_is_only_leased_at_the_end_of_the_last(
    syncer: StreamingSyncer, join: Callable[[], Learner]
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
    wait(lambda: (1, at(4), True) in syncer.positions)
    assert {each.lease for each in syncer.told} == {1, 2}, "repeats tell nothing"


def test_last_stream_is_repeated_if_none_is_free(
    syncer: StreamingSyncer, join: Callable[[], Learner]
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
    syncer: StreamingSyncer,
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
    wait(lambda: (1, start, True) in syncer.positions)


def test_unfinished_stream_comes_again(
    syncer: StreamingSyncer, join: Callable[[], Learner]
) -> None:
    learner = join()
    streams = learner.streams(2)
    reader = next(streams).read(Lines(9))
    next(reader)
    learner.step(tokens=8)
    again = next(streams)
    assert (again.index, again.position) == (0, at(1))
    assert next(again.read(Lines(9))) == 1


def test_loop_can_acknowledge_its_own_positions(
    syncer: StreamingSyncer, join: Callable[[], Learner]
) -> None:
    learner = join()
    shard = next(learner.streams(2))
    shard.acknowledge("file 3, line 7")
    learner.step(tokens=8)
    shard.finish()
    learner.step(tokens=8)
    wait(lambda: syncer.positions[-1:] == [(1, "file 3, line 7", True)])
    with pytest.raises(DataError, match="too long"):
        shard.acknowledge("x" * 5000)


def test_new_life_gets_a_new_lease(syncer: StreamingSyncer, join: Callable[[], Learner]) -> None:
    learner = join()
    streams = learner.streams(2)
    shard = next(streams)
    reader = shard.read(Lines(1000))
    next(reader)
    syncer.void = {1}
    process = learner._processes.driver.options.process
    syncer.say(words.Welcome(1, "ann", 2, True, process))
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
    syncer: StreamingSyncer, join: Callable[[], Learner], monkeypatch: pytest.MonkeyPatch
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
    syncer: StreamingSyncer, join: Callable[[], Learner], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams_module, "FIRST_LEASE_S", 0.2)
    syncer.lends = False
    with pytest.raises(DataError, match="at least as many streams as sites"):
        next(join().streams(2))


def test_empty_stream_causes_a_warning(
    syncer: StreamingSyncer, join: Callable[[], Learner]
) -> None:
    def read_empty(learner: Learner) -> None:
        for shard in learner.streams(2):
            list(shard.read(Lines(0)))

    with pytest.raises(DataError, match="stream 0 is empty"):
        read_empty(join())
