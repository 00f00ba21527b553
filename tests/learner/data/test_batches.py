"""`learner.batches` with a scripted syncer: which items come, and when they are acknowledged."""

from __future__ import annotations

import json
import logging
import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset

import atoll
from atoll.core.learner.lease_reader import LeaseReader
from atoll.core.messages import Granted
from atoll.learner import DataError, Learner
from atoll.learner.data import batches
from atoll.learner.data.batches import Batches, DataGroup, Loop
from atoll.learner.driver import Channel
from atoll.learner.run_terms import DataTerms
from learner.data.lending import LIMIT_S, SETTINGS, Lender, join, tiny, wait
from learner.test_end_to_end import World

__all__ = ["join"]  # a fixture
ITEMS = 60


class Numbers(Dataset[int]):
    """Item i is the number i."""

    def __len__(self) -> int:
        return ITEMS

    def __getitem__(self, index: int) -> int:
        assert 0 <= index < ITEMS
        return index


class Noise(Numbers):
    """Every item is a random number."""

    def __getitem__(self, index: int) -> int:
        return int(torch.randint(2**40, ()))


@dataclass
class BatchLender(Lender):
    """Grants leases like a real syncer: up to `ahead` that haven't started."""

    data: dict[str, int] = field(default_factory=lambda: {"dataset_items": ITEMS})
    lease_items: int = 12

    def settings(self) -> dict[str, Any]:
        return {**super().settings(), "data": self.data}

    def num_to_grant(self, num_wanted: int, num_waiting: int) -> int:
        return num_wanted - num_waiting

    def new_lease(self, number: int) -> Granted:
        turn, first = divmod((number - 1) * self.lease_items, ITEMS)
        return Granted(number, turn, first, first + self.lease_items, -1, str(first))


@pytest.fixture
def syncer() -> Iterator[BatchLender]:
    with closing(BatchLender(SETTINGS)) as made:
        yield made


def pull(learner: Learner, syncer: BatchLender, reader: Iterator[Any], num: int) -> list[int]:
    """Train `num` batches, and wait for the syncer after each. Returns the items."""
    items: list[int] = []
    for _ in range(num):
        batch = next(reader).tolist()
        items += batch
        before = len(syncer.told)
        learner.step(tokens=8)
        wait(lambda before=before: len(syncer.told) > before)  # type: ignore[misc]
        wait(lambda: learner._reader.has(len(batch)))  # type: ignore[union-attr]  # noqa: B023
    return items


# ---------------------------------------------------------------- whose items


@pytest.mark.parametrize("num_workers", [0, 2])
@pytest.mark.filterwarnings("ignore:.*multi-threaded, use of fork:DeprecationWarning")
def test_leases_cover_the_data_once_per_pass(
    syncer: BatchLender, join: Callable[[], Learner], num_workers: int
) -> None:
    learner = join()
    reader = learner.batches(Numbers(), 4, num_workers=num_workers)
    first = pull(learner, syncer, reader, ITEMS // 4)
    second = pull(learner, syncer, reader, ITEMS // 4)
    assert sorted(first) == sorted(second) == list(range(ITEMS))
    assert first != second, "every pass is mixed anew"
    assert learner.repeated_items == 0
    assert [each for each in syncer.told if each[2]][:2] == [(1, "12", True), (2, "24", True)]


def test_all_learners_use_the_same_order(syncer: BatchLender, join: Callable[[], Learner]) -> None:
    first = pull(learner := join(), syncer, learner.batches(Numbers(), 4), 3)
    learner.close(0.0)
    syncer.granted.clear()
    syncer.positions.clear()
    again = pull(learner := join(), syncer, learner.batches(Numbers(), 4), 3)
    assert first == again


def test_a_batch_may_span_leases(syncer: BatchLender, join: Callable[[], Learner]) -> None:
    learner = join()
    items = pull(learner, syncer, learner.batches(Numbers(), 10), 6)
    assert sorted(items) == list(range(ITEMS)) and learner.repeated_items == 0
    assert syncer.told[:3] == [(1, "10", False), (1, "12", True), (2, "20", False)]


def test_batch_larger_than_a_lease_is_filled_with_repeats(
    syncer: BatchLender, join: Callable[[], Learner]
) -> None:
    syncer.lease_items = 3
    learner = join()
    reader = learner.batches(Numbers(), 10)
    for _ in range(4):
        assert len(next(reader)) == 10
        learner.step(tokens=8)
    assert 0 < learner.repeated_items < 40, "the first batch waits for a lease"


# ---------------------------------------------------------------- what is acknowledged


@pytest.mark.parametrize("num_workers", [0, 2])
@pytest.mark.filterwarnings("ignore:.*multi-threaded, use of fork:DeprecationWarning")
def test_positions_follow_steps_not_prefetching(
    syncer: BatchLender, join: Callable[[], Learner], num_workers: int
) -> None:
    learner = join()
    reader = learner.batches(Numbers(), 2, num_workers=num_workers)
    next(reader)
    next(reader)
    next(reader)
    time.sleep(0.3)
    assert syncer.told == [], "nothing was trained"
    learner.step(tokens=8)
    wait(lambda: bool(syncer.told))
    assert syncer.told == [(1, "6", False)], "three batches in one step, none of the prefetched"
    assert syncer.positions[0].tokens == 8


def test_a_skipped_step_acknowledges_nothing(
    syncer: BatchLender, join: Callable[[], Learner]
) -> None:
    learner = join()
    reader = learner.batches(Numbers(), 2)
    next(reader)
    learner.step(tokens=8, applied=False)
    next(reader)
    time.sleep(0.2)
    assert syncer.told == []
    learner.step(tokens=8)
    wait(lambda: syncer.told == [(1, "4", False)])


def test_data_is_acknowledged_when_the_tokens_of_its_step_are_known(
    syncer: BatchLender, join: Callable[[], Learner], monkeypatch: pytest.MonkeyPatch
) -> None:
    """While a token count is on its way from the GPU, a cut may not contain the step yet."""
    learner = join()
    later = learner._scalars
    later.give({"": 8})
    monkeypatch.setattr(later, "take", list)
    reader = learner.batches(Numbers(), 2)
    next(reader)
    learner.step(tokens=8)
    time.sleep(0.3)
    assert syncer.told == []
    monkeypatch.undo()
    next(reader)
    learner.step(tokens=8)
    wait(lambda: bool(syncer.told) and syncer.told[-1] == (1, "4", False))
    assert syncer.positions[0].tokens == 24


def test_prefetched_but_unused_items_come_again(
    syncer: BatchLender, join: Callable[[], Learner]
) -> None:
    learner = join()
    first = pull(learner, syncer, learner.batches(Numbers(), 4), 2)
    rest = pull(learner, syncer, learner.batches(Numbers(), 4), ITEMS // 4 - 2)
    assert sorted(first + rest) == list(range(ITEMS))


# ---------------------------------------------------------------- without leases


def test_training_continues_without_new_leases(
    syncer: BatchLender, join: Callable[[], Learner], caplog: pytest.LogCaptureFixture
) -> None:
    learner = join()
    reader = learner.batches(Numbers(), 4)
    pull(learner, syncer, reader, 1)
    wait(lambda: len(learner._channel.leases) + len(learner._reader._reader.held) > 2)  # type: ignore[union-attr]
    syncer.lends = False
    syncer.cut_all()
    caplog.set_level(logging.INFO, "atoll.learner")
    slowest_s = 0.0
    for _ in range(40):
        began_s = time.monotonic()
        next(reader)
        slowest_s = max(slowest_s, time.monotonic() - began_s)
        learner.step(tokens=8)
    assert slowest_s < 1.0, "nothing waits for a lease"
    assert 20 * 4 < learner.repeated_items < 40 * 4
    assert len([1 for each in caplog.records if "repeating some" in each.message]) == 1
    syncer.lends = True
    repeats = 0

    def train_on() -> bool:
        nonlocal repeats
        repeats = learner.repeated_items
        next(reader)
        learner.step(tokens=8)
        return learner.repeated_items == repeats

    wait(train_on)
    assert "got new shared data" in caplog.text


def test_first_batch_waits_for_a_lease_up_to_a_limit(
    syncer: BatchLender, join: Callable[[], Learner], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "FIRST_LEASE_S", 0.2)
    syncer.lends = False
    learner = join()
    assert len(next(learner.batches(Numbers(), 4))) == 4
    assert learner.repeated_items == 4


@pytest.mark.parametrize("dataset_items", [0, 61])
def test_unleased_data_set_is_read_in_the_learners_own_order(
    dataset_items: int,
    syncer: BatchLender,
    join: Callable[[], Learner],
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "atoll.learner")
    syncer.data = {"dataset_items": dataset_items}
    learner, items = join(), []
    for batch in learner.batches(Numbers(), 4):
        items += batch.tolist()
        learner.step(tokens=8)
        if len(items) == ITEMS:
            break
    assert sorted(items) == list(range(ITEMS))
    assert learner.repeated_items == 0 and syncer.told == []
    assert f"shares {dataset_items} items, but this data set has 60" in caplog.text


def test_batches_end_with_the_run(syncer: BatchLender, join: Callable[[], Learner]) -> None:
    learner = join()
    num_batches = 0
    for _ in learner.batches(Numbers(), 4):
        num_batches += 1
        learner.step(tokens=8)
        if num_batches == 5:
            syncer.end()
        if num_batches >= 5:
            time.sleep(0.01)
    assert num_batches >= 5


def test_new_life_drops_its_old_leases(syncer: BatchLender, join: Callable[[], Learner]) -> None:
    learner = join()
    reader = learner.batches(Numbers(), 4)
    pull(learner, syncer, reader, 1)
    old = syncer.void = set(syncer.granted)
    syncer.say(incarnation=2)
    wait(lambda: learner.incarnation == 2)
    # What the first life said may still be on its way, and is told from this by its life.

    def told() -> set[int]:
        new = [standing for standing in syncer.heard[:] if standing.incarnation == 2]
        return {at.lease for standing in new for at in standing.positions}

    deadline_s = time.monotonic() + LIMIT_S
    while not told():
        assert time.monotonic() < deadline_s
        next(reader)
        learner.step(tokens=8)
        time.sleep(0.01)
    assert not told() & old


# ---------------------------------------------------------------- what is refused


def test_unsuitable_data_or_options_are_refused(
    syncer: BatchLender, join: Callable[[], Learner]
) -> None:
    class Stream(IterableDataset[int]):
        def __iter__(self) -> Iterator[int]:
            return iter(range(3))

    learner = join()
    with pytest.raises(DataError, match=r"learner\.streams"):
        learner.batches(Stream(), 4)
    with pytest.raises(DataError, match="batch_size"):
        learner.batches(Numbers())
    with pytest.raises(DataError, match="shuffle"):
        learner.batches(Numbers(), 4, shuffle=True)
    with pytest.raises(DataError, match="empty"):
        learner.batches([], 4)
    with pytest.raises(DataError, match=r"streams\(2\).*shares 0 streams"):
        learner.streams(2)
    reader = learner.batches(Numbers(), 4)
    next(reader)
    with pytest.raises(DataError, match="already reading"):
        learner.batches(Numbers(), 4)


def test_data_loader_keeps_its_options(syncer: BatchLender, join: Callable[[], Learner]) -> None:
    def collate(items: list[int]) -> torch.Tensor:
        return torch.tensor(items) + 1000

    learner = join()
    loader: DataLoader[int] = DataLoader(Numbers(), batch_size=6, shuffle=True, collate_fn=collate)
    batch = next(learner.batches(loader))
    assert len(batch) == 6 and int(batch.min()) >= 1000


def test_batches_do_not_change_the_global_random_state(
    syncer: BatchLender, join: Callable[[], Learner]
) -> None:
    learner = join()
    torch.manual_seed(5)
    before = torch.get_rng_state()
    next(learner.batches(Numbers(), 4))
    assert torch.equal(torch.get_rng_state(), before)


# ---------------------------------------------------------------- workers


class OpenSockets(Dataset[int]):
    """An item is the number of the learner's connections that the worker process has."""

    def __init__(self, ports: list[int]):
        self.ports = ports
        self.parent = os.getpid()

    def __len__(self) -> int:
        return ITEMS

    def __getitem__(self, index: int) -> int:
        assert os.getpid() != self.parent, "a worker reads"
        return len([1 for port in connected_ports() if port in self.ports])


def connected_ports() -> list[int]:
    """The remote ports of this process's open sockets."""
    found = []
    for name in os.listdir("/proc/self/fd"):  # noqa: PTH208
        try:
            with socket.socket(fileno=os.dup(int(name))) as copy:
                found.append(copy.getpeername()[1])
        except (OSError, ValueError, IndexError, TypeError):
            continue
    return found


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs /proc")
@pytest.mark.filterwarnings("ignore:.*multi-threaded, use of fork:DeprecationWarning")
def test_forked_workers_have_no_sockets_of_the_learner(
    syncer: BatchLender, join: Callable[[], Learner]
) -> None:
    learner = join()
    assert syncer.port in connected_ports(), "the learner itself is connected"
    options = {"num_workers": 2, "multiprocessing_context": "fork"}
    reader = learner.batches(OpenSockets([syncer.port]), 4, **options)
    for _ in range(3):
        assert next(reader).tolist() == [0, 0, 0, 0]
        learner.step(tokens=8)
    assert syncer.port in connected_ports()


# ---------------------------------------------------------------- a real syncer


def test_remaining_learner_takes_over_the_leases_of_the_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lent: list[tuple[int, int, int]] = []

    def take(self: LeaseReader, granted: Granted) -> None:
        lent.append((self.incarnation, granted.turn, granted.stop))
        keep(self, granted)

    keep = LeaseReader.take
    monkeypatch.setattr(LeaseReader, "take", take)
    world = World(tmp_path, tls=False)
    run = {"run": "reef", "budget_tokens": 10**9, "max_away_s": 2.0}
    settings = {"run": {**run, "dataset_items": ITEMS, "lease_items": 12}}
    settings["protocol"] = {"M": 2, "P": 2, "H": 4, "beat_s": 0.2, "silence_s": 1.0}
    (tmp_path / "settings.json").write_text(json.dumps(settings))
    world.start_syncer(new=True)
    assert world.invite is not None
    try:
        ann, bob = (atoll.join(tiny(), invite=world.invite, name=name) for name in ("ann", "bob"))
        readers = {learner: learner.batches(Numbers(), 4) for learner in (ann, bob)}
        items: list[int] = []
        for _ in range(5):
            for learner, reader in readers.items():
                items += next(reader).tolist()
                learner.step(tokens=4)
                time.sleep(0.02)
        assert len(items) == len(set(items)) == 40, "nobody has what the other has"
        bob.close(0.0)
        pieces = {(turn, stop) for life, turn, stop in lent if life == bob.incarnation}
        deadline_s = time.monotonic() + LIMIT_S
        while not pieces & {(turn, stop) for life, turn, stop in lent if life == ann.incarnation}:
            assert time.monotonic() < deadline_s, lent
            next(readers[ann])
            ann.step(tokens=4)
            time.sleep(0.02)
        ann.close(0.0)
    finally:
        world.kill("syncer")


def test_workers_get_new_random_seeds_after_a_restart() -> None:
    def first(own_seed: int) -> int:
        own = Batches(
            Loop(Channel(), DataTerms(), DataGroup(), lambda: True, lambda _there, _limit_s: None)
        )
        return int(next(own.open(Noise(), 1, {"num_workers": 1}, 0, own_seed)))

    assert first(1) == first(1) != first(2)
