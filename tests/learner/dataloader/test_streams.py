"""Which rows of a stream a site reads: at first, after a restart, and beside an added site."""

from __future__ import annotations

import pickle
import random
from collections.abc import Iterator
from itertools import islice
from typing import Any

import pytest
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from atoll.core.messages import RunProgress
from atoll.learner.dataloader.site_streams import FEWEST_SHARDS, MOST_SKIPPED, divide_stream
from atoll.learner.dataloader.streams import StreamSeat


class Numbers(IterableDataset[int]):
    first, stop = 0, 12

    def __iter__(self) -> Iterator[int]:
        worker = get_worker_info()
        numbers = range(self.first, self.stop)
        return iter(numbers[worker.id :: worker.num_workers] if worker else numbers)


def seated(
    number: int, num_seats: int, start: int = 0, added_at: tuple[int, ...] = (), **options: Any
) -> tuple[StreamSeat, DataLoader[Any]]:
    seat = StreamSeat(RunProgress(seat=number, added_at=added_at), num_seats, start, 0, "seed")
    loader = DataLoader(options.pop("stream", None) or Numbers(), None, **options)
    divide_stream(loader, StreamSeat(RunProgress(), 2, 0, 0), incarnation=1)  # an earlier training
    divide_stream(loader, seat, incarnation=2)
    return seat, loader


def endless() -> Numbers:
    stream = Numbers()
    stream.stop = 10**9
    return stream


def test_sites_begin_with_different_rows_of_a_stream_and_lose_none() -> None:
    loaders = [seated(number, 3)[1] for number in range(3)]
    orders = [list(loader) for loader in loaders]
    assert sorted(row for order in orders for row in order[:4]) == list(range(12))
    assert all(sorted(order) == list(range(12)) for order in orders)
    in_worker = pickle.loads(pickle.dumps(loaders[2].dataset))
    in_worker.first = 9
    assert list(in_worker) == [11, 9, 10]
    assert isinstance(in_worker, Numbers), "litdata's loader checks that"


class Shuffled(Numbers):
    def __iter__(self) -> Iterator[int]:
        for first in range(0, 120, 12):
            yield from random.sample(range(first, first + 12), 12)


def test_sites_cover_a_stream_that_shuffles_with_the_global_random_numbers() -> None:
    orders = [list(seated(number, 2, stream=Shuffled())[1]) for number in range(2)]
    for epoch in (slice(60), slice(60, None)):
        assert sorted(orders[0][epoch] + orders[1][epoch]) == list(range(120))
    assert orders[0][60:] != orders[1][:60], "each epoch has another order"
    before = random.getstate()
    assert list(seated(1, 2, 24, stream=Shuffled())[1]) == orders[1][12:], "after a restart"
    assert random.getstate() == before


@pytest.mark.parametrize("num_read", [2, 6, 9])
def test_restarted_site_goes_on_where_its_seat_was(num_read: int) -> None:
    seat, loader = seated(1, 2)
    before = list(islice(loader, num_read))
    seat, loader = seated(1, 2, start=seat.position)
    assert [*before, *islice(loader, 12 - num_read)] == [1, 3, 5, 7, 9, 11, 0, 2, 4, 6, 8, 10]
    seat.stepped(RunProgress())
    assert len(list(loader)) == 12, "a later epoch skips nothing"


def test_added_site_gets_rows_that_no_other_reads() -> None:
    (fast, fast_loader), (slow, slow_loader) = (seated(n, 2, stream=endless()) for n in range(2))
    epochs = [iter(fast_loader), iter(slow_loader)]
    rows = [*islice(epochs[0], 20), *islice(epochs[1], 5)]
    for seat in (fast, slow):
        seat.stepped(RunProgress(position=seat.position, added_at=(fast.position,)))
    epochs.append(iter(seated(2, 2, fast.position, (fast.position,), stream=endless())[1]))
    rows += [row for epoch in epochs for row in islice(epoch, 40)]
    assert sorted(rows)[:100] == list(range(100)) and len(set(rows)) == len(rows)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_workers_say_how_far_they_have_read() -> None:
    options: dict[str, Any] = {
        "stream": endless(),
        "num_workers": 2,
        "multiprocessing_context": "fork",
    }
    seat, loader = seated(0, 2, **options)
    before = list(islice(loader, 50))
    assert 100 <= seat.position <= 112
    assert max(before) < min(islice(seated(0, 2, seat.position, **options)[1], 50)) <= 112


def test_stream_is_shuffled_anew_if_skipping_would_take_long(
    caplog: pytest.LogCaptureFixture,
) -> None:
    class Shuffling(Numbers):
        num_shards = FEWEST_SHARDS

        def set_epoch(self, epoch: int) -> None:
            self.first, self.stop = epoch, epoch + 12

    seat, loader = seated(0, 2, MOST_SKIPPED + 2, stream=Shuffling())
    loader.dataset.set_epoch(1)  # type: ignore[attr-defined]
    assert next(iter(loader)) == 2001 and seat.position > MOST_SKIPPED
    assert "has read 1000002 samples" in caplog.text


def test_stream_with_one_shard_is_skipped_although_it_has_epochs() -> None:
    """Another epoch of a stream from `datasets` only has its shards in another order."""
    stream: Any = endless()
    stream.num_shards, stream.set_epoch = 1, lambda _: None
    assert next(iter(seated(0, 2, MOST_SKIPPED + 2, stream=stream)[1])) == MOST_SKIPPED + 2
