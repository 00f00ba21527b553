"""`learner.batches` with a scripted syncer: which items come, and when they are acknowledged."""

from __future__ import annotations

import json
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

import atoll
from atoll.core.messages import Granted, LearnerReport
from atoll.core.settings import ProtocolSettings
from atoll.learner.errors import DataError, LearnerOverError
from atoll.learner.learner import Learner
from atoll.learner.loader_options import loader_options
from atoll.learner.site_options import SiteOptions
from atoll.tensors import Layout
from atoll.tensors.describe import tensors_of
from learner.scripted_syncer import ScriptedSyncer, greet
from learner.test_end_to_end import World
from syncer.client import until

SETTINGS = ProtocolSettings(M=1, P=2, H=4, tau=1, beat_s=0.1, silence_s=1.0, retry_s=0.05)
LIMIT_S = 20.0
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
class Lender(ScriptedSyncer):
    """Grants leases like a real syncer."""

    dataset_items: int = ITEMS
    lease_items: int = 12
    lends: bool = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self.on_hello = lambda syncer, *life: greet(syncer, *life, lease_items=self.lease_items)
        model = tiny(1)
        self.begin_with(Layout.from_module(model, SETTINGS.P), tensors_of(model))

    def settings(self) -> dict[str, Any]:
        return {**super().settings(), "dataset_items": self.dataset_items}

    def hear(self, standing: LearnerReport) -> None:
        if standing.ahead and self.lends:
            numbers = range(max(1, standing.lease), standing.lease + standing.ahead + 1)
            size = self.lease_items
            self.say(leases=tuple(Granted(n, (n - 1) * size, size) for n in numbers))


def tiny(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 4))


@pytest.fixture
def syncer() -> Iterator[Lender]:
    with closing(Lender(SETTINGS)) as made:
        yield made


@pytest.fixture
def join(syncer: Lender) -> Iterator[Callable[[], Learner]]:
    made: list[Learner] = []

    def joined() -> Learner:
        options = SiteOptions(join_s=LIMIT_S)
        made.append(atoll.join(tiny(), invite=syncer.invite, name="ann", options=options))
        return made[-1]

    yield joined
    for learner in made:
        learner.close(0.0)


def step(learner: Learner) -> None:
    """Take a step, and wait until the reserve of leases is full again."""
    learner.step(tokens=8)
    rows, channel = learner._runtime._reporter.leased, learner._runtime._channel
    assert rows is not None
    wanted = rows.reader.lease + rows.num_ahead
    until(lambda: channel.progress.leases[-1].lease >= wanted, "leases", LIMIT_S)


def pull(learner: Learner, reader: Iterator[Any], num: int) -> list[int]:
    """Train `num` batches. Returns the items."""
    items: list[int] = []
    for _ in range(num):
        items += next(reader).tolist()
        step(learner)
    return items


# ---------------------------------------------------------------- whose items


@pytest.mark.parametrize("num_workers", [0, 2])
@pytest.mark.filterwarnings("ignore:.*multi-threaded, use of fork:DeprecationWarning")
def test_leases_cover_the_data_once_per_pass(
    syncer: Lender, join: Callable[[], Learner], num_workers: int
) -> None:
    learner = join()
    reader = learner.batches(Numbers(), 4, num_workers=num_workers)
    first = pull(learner, reader, ITEMS // 4)
    second = pull(learner, reader, ITEMS // 4)
    assert sorted(first) == sorted(second) == list(range(ITEMS))
    assert first != second, "every pass is mixed anew"


def test_all_learners_use_the_same_order(syncer: Lender, join: Callable[[], Learner]) -> None:
    first = pull(learner := join(), learner.batches(Numbers(), 4), 3)
    learner.close(0.0)
    again = pull(learner := join(), learner.batches(Numbers(), 4), 3)
    assert first == again


def test_a_batch_may_span_leases(syncer: Lender, join: Callable[[], Learner]) -> None:
    learner = join()
    items = pull(learner, learner.batches(Numbers(), 10), 6)
    assert sorted(items) == list(range(ITEMS))


def test_second_loop_goes_on_where_the_first_has_stopped(join: Callable[[], Learner]) -> None:
    learner = join()
    first = pull(learner, learner.batches(Numbers(), 4), 2)
    rest = pull(learner, learner.batches(Numbers(), 4), ITEMS // 4 - 2)
    assert sorted(first + rest) == list(range(ITEMS))


def test_streams_come_once_per_pass_and_an_empty_one_is_refused(
    syncer: Lender, join: Callable[[], Learner]
) -> None:
    syncer.dataset_items, syncer.lease_items = 5, 1
    learner, indices = join(), []
    for stream in islice(learner.streams(5), 10):
        indices.append(stream.index)
        assert [item for item in stream.read("ab") if not step(learner)] == ["a", "b"]
        assert syncer.heard[-1].lease == len(indices), "a stream is only used when the next begins"
    assert sorted(indices[:5]) == sorted(indices[5:]) == list(range(5))
    with pytest.raises(DataError, match="is empty"):
        next(stream.read(()))


# ---------------------------------------------------------------- without leases


@pytest.mark.parametrize("accumulation", [1, 4])
def test_loop_without_leases_waits_says_why_and_repeats_nothing(
    accumulation: int, syncer: Lender, join: Callable[[], Learner], caplog: pytest.LogCaptureFixture
) -> None:
    syncer.dataset_items = 600
    learner, items = join(), list[int]()
    reader = learner.batches(range(600), 4)

    def train(num_batches: int) -> None:
        while len(items) < 4 * num_batches:
            items.extend(item for batch in islice(reader, accumulation) for item in batch.tolist())
            learner.step(tokens=8)

    train(8)
    syncer.lends = False
    loop = threading.Thread(target=train, args=(140,))
    loop.start()

    def has_said_why() -> bool:
        syncer.cut_all()
        return "waits for the syncer" in caplog.text

    until(has_said_why, "the wait", LIMIT_S)
    assert len(items) < 200
    syncer.lends = True
    loop.join(LIMIT_S)
    assert len(items) == len(set(items)) == 560


def test_loop_that_has_rested_waits_for_new_leases(
    syncer: Lender, join: Callable[[], Learner]
) -> None:
    learner = join()
    reader = learner.batches(Numbers(), 12)
    items = pull(learner, reader, 1)
    syncer.lends = False
    syncer.say(must_stop=True)
    until(lambda: learner._runtime._channel.progress.must_stop, "the order to stop", LIMIT_S)
    loop = threading.Thread(target=lambda: learner.step(tokens=8))
    loop.start()
    until(lambda: syncer.heard[-1].steps_ahead == 0, "the rest", LIMIT_S)
    syncer.say(must_stop=False, leases=())
    until(lambda: syncer.heard[-1].steps_ahead > 0, "the end of the rest", LIMIT_S)
    loop.join(0.5)
    assert loop.is_alive()
    syncer.lends = True
    loop.join(LIMIT_S)
    assert not {*items} & {*pull(learner, reader, 1)}


def test_loop_asks_for_a_restart_if_its_dataset_is_no_longer_leased(
    syncer: Lender, join: Callable[[], Learner]
) -> None:
    learner = join()
    reader = learner.batches(Numbers(), 4)
    pull(learner, reader, 2)
    syncer.lends = False
    syncer.say(lease_items=0, leases=())
    with pytest.raises(LearnerOverError) as raised:
        all(learner.step(tokens=8) for _ in reader)
    assert raised.value.retryable


@pytest.mark.parametrize("dataset_items", [0, 61])
def test_unleased_dataset_is_read_in_the_learners_own_order(
    dataset_items: int,
    syncer: Lender,
    join: Callable[[], Learner],
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "atoll.learner")
    syncer.dataset_items, syncer.lease_items = dataset_items, 12 if dataset_items else 0
    learner, items = join(), []
    for batch in learner.batches(Numbers(), 4):
        items += batch.tolist()
        learner.step(tokens=8)
        if len(items) == ITEMS:
            break
    assert sorted(items) == list(range(ITEMS))
    assert not syncer.heard[-1].ahead
    assert ("shares 61 items, but this data has 60" in caplog.text) == bool(dataset_items)


def test_batches_end_with_the_run(syncer: Lender, join: Callable[[], Learner]) -> None:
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


# ---------------------------------------------------------------- what is refused


def test_unsuitable_data_or_options_are_refused(
    syncer: Lender, join: Callable[[], Learner]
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


def test_data_loader_keeps_its_options(syncer: Lender, join: Callable[[], Learner]) -> None:
    def collate(items: list[int]) -> torch.Tensor:
        return torch.tensor(items) + 1000

    learner = join()
    loader: DataLoader[int] = DataLoader(Numbers(), batch_size=6, shuffle=True, collate_fn=collate)
    batch = next(learner.batches(loader))
    assert len(batch) == 6 and int(batch.min()) >= 1000


def test_batches_do_not_change_the_global_random_state(
    syncer: Lender, join: Callable[[], Learner]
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


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs /proc")
@pytest.mark.filterwarnings("ignore:.*multi-threaded, use of fork:DeprecationWarning")
def test_forked_workers_have_no_sockets_of_the_learner(
    syncer: Lender, join: Callable[[], Learner]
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


def test_remaining_learner_takes_over_the_leases_of_the_other(tmp_path: Path) -> None:
    def blocks(learner: Learner) -> set[int]:
        leases = learner._runtime._channel.progress.leases
        return {each.places_of(number).start for each in leases for number in each.numbers}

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
        of_bob = blocks(bob)
        bob.close(0.0)
        deadline_s = time.monotonic() + LIMIT_S
        while not of_bob & blocks(ann):
            assert time.monotonic() < deadline_s
            next(readers[ann])
            ann.step(tokens=4)
            time.sleep(0.02)
        ann.close(0.0)
    finally:
        world.kill("syncer")


def test_workers_get_new_random_seeds_after_a_restart() -> None:
    def first(own_seed: int) -> int:
        dataset, _, options = loader_options(Noise(), 1, {"num_workers": 1}, own_seed)
        return int(next(iter(DataLoader(dataset, **options))))

    assert first(1) == first(1) != first(2)
