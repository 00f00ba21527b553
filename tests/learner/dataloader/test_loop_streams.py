"""Unedited loops divide their streams and their paired loaders. Here the sites run in turn."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import count, islice, repeat
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import atoll
from atoll.core.batch_slices import NO_SLICE, BatchSlice, Stretch
from atoll.core.job import Job, RunRules
from atoll.core.messages import RunProgress
from atoll.core.placeholders import Placeholders
from atoll.core.sketches import are_other_batches
from atoll.learner.dataloader import sources
from atoll.learner.dataloader.dealing import Dealer
from atoll.learner.dataloader.epochs import reseed
from atoll.learner.unedited.guess.loop import _guess_data, training_sources
from learner.dataloader.loaders import seeded
from learner.dataloader.test_dealing import Process, new_process

pytestmark = pytest.mark.filterwarnings("ignore:.*(fork|worker processes)")

SIZE, BATCH = 320, 8
HALVES = BatchSlice(0, 0.5), BatchSlice(0.5, 1)
UNEVEN = BatchSlice(0, 0.75), BatchSlice(0.75, 1)
SHORTENED = RunRules(2, placeholders=Placeholders(is_shortened=True))
Script = Callable[[], Iterable[Iterable[Any]]]
"""Returns a loop's epochs."""
PERSISTENT: list[DataLoader[Any]] = []
"""This test's loaders with persistent workers."""


@pytest.fixture(autouse=True)
def _restore_state(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(sources, "state", sources.HookState())
    yield
    # End persistent workers now. If the garbage collector does it, it blocks some later test's
    # thread for five seconds per worker.
    while PERSISTENT:
        PERSISTENT.pop()._iterator = None


class Numbers(IterableDataset[int]):
    def __init__(self, shuffle: Callable[[list[int]], None] | None = None, first: int = 0) -> None:
        self.shuffle, self.first = shuffle, first

    def __iter__(self) -> Iterator[int]:
        worker, numbers = get_worker_info(), list(range(self.first, SIZE))
        numbers = numbers[worker.id :: worker.num_workers] if worker else numbers
        if self.shuffle:
            self.shuffle(numbers)
        return iter(numbers)


def shuffle(numbers: list[int]) -> None:
    random.shuffle(numbers)


def epochs_of(make: Callable[[], Iterable[Any]], num_epochs: int = 2) -> Script:
    return lambda: (make() for _ in range(num_epochs))


def loader_of(data: Any, **options: Any) -> DataLoader[Any]:
    loader = DataLoader(data, BATCH, collate_fn=list, **options)
    if loader.persistent_workers:
        PERSISTENT.append(loader)
    return loader


@dataclass
class Trained:
    dealer: Dealer
    job: Job
    epochs: list[list[Any]] = field(default_factory=list)

    @property
    def position(self) -> int:
        assert self.dealer.slicer.progress is not None
        return self.dealer.slicer.progress.position


def train(script: Script, run: RunProgress, rules: RunRules = RunRules(2)) -> Trained:  # noqa: B008
    """Run a script at one site. It joins after its first batch, as at its first step."""
    new_process()
    reseed("the script's")
    trained, epochs = None, []
    for epoch in script():
        epochs.append([])
        for batch in epoch:
            if trained is None:
                found = training_sources()
                job = Job(_guess_data(found), ends_itself=True, replicas=1)
                trained = Trained(Process(run, run.seat).dealer(job, rules), job, epochs)
                reseed(f"seat {run.seat}")
                trained.dealer.follow([nn.Linear(1, 1)], found)
            epochs[-1].append(batch)
            trained.dealer.count_batches()
    return trained


def sliced(seat: int, **more: Any) -> RunProgress:
    """The slices change in the first epoch."""
    stretches = Stretch(0, BATCH, HALVES[seat]), Stretch(25 * BATCH, BATCH, UNEVEN[seat])
    return RunProgress(seat=seat, stretches=stretches, shares_data=True)._replace(**more)


def samples_in(*epochs: list[Any]) -> Counter[int]:
    return Counter(sample for epoch in epochs for batch in epoch for sample in batch)


def have_one_order(*sites: Trained) -> bool:
    (ours,), (theirs,) = (site.dealer.stream_windows for site in sites)
    return ours.window == theirs.window and not are_other_batches(ours.sketch, theirs.sketch)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"num_workers": 2},
        {"num_workers": 2, "persistent_workers": True},
    ],
    ids=["no workers", "workers", "persistent workers"],
)
def test_stream_keeps_its_steps_and_each_sample_is_trained_once(options: dict[str, Any]) -> None:
    def script() -> Iterable[Any]:
        return [loader_of(Numbers(shuffle), **options)] * 2

    a, b = (train(script, sliced(seat)) for seat in range(2))
    assert [len(epoch) for epoch in (*a.epochs, *b.epochs)] == [SIZE // BATCH] * 4
    assert samples_in(a.epochs[1], b.epochs[1]) == Counter(range(SIZE))
    first = samples_in(a.epochs[0], b.epochs[0])
    assert len(first) == SIZE and first.total() <= SIZE + 6 * BATCH, "its first batches are whole"
    assert a.epochs[0][-1] != a.epochs[1][-1] and have_one_order(a, b)


def test_new_stream_for_each_epoch_is_divided_after_its_first_batch() -> None:
    script = epochs_of(lambda: loader_of(Numbers(shuffle)))
    a, b = (train(script, sliced(seat)) for seat in range(2))
    later = samples_in(a.epochs[1], b.epochs[1])
    assert (len(later), later.total()) == (SIZE, SIZE + BATCH)


def test_orders_that_differ_are_told_apart() -> None:
    script = epochs_of(lambda: loader_of(Numbers(random.SystemRandom().shuffle)))
    assert not have_one_order(*(train(script, sliced(seat)) for seat in range(2)))


def test_stream_of_a_sites_own_data_is_left_whole_and_continues_after_a_restart() -> None:
    script = epochs_of(lambda: loader_of(Numbers()), 1)
    first = train(script, RunProgress(seat=1))
    assert samples_in(*first.epochs) == Counter(range(SIZE)) and first.position == SIZE
    (again,) = train(script, RunProgress(seat=1, position=30 * BATCH)).epochs
    assert samples_in(again[1:]) == Counter(range(30 * BATCH, SIZE))


@pytest.mark.parametrize("num_workers", [0, 1])
def test_restarted_loop_skips_what_its_seat_has_trained(num_workers: int) -> None:
    """It had got to batch 10 of the second epoch, and has no slice of batches 20 to 29."""
    starts = {0: HALVES[1], 60: NO_SLICE, 70: UNEVEN[1]}
    stretches = tuple(Stretch(first * BATCH, BATCH, part) for first, part in starts.items())
    run = sliced(1, position=50 * BATCH, stretches=stretches)
    site = train(lambda: [loader_of(Numbers(), num_workers=num_workers)] * 2, run)
    lasts = [batch[-1] // BATCH for batch in site.epochs[1]]
    assert lasts == [*range(10, 20), *range(30, 40)]
    assert [len(batch) for batch in site.epochs[1][2:]] == [4] * 8 + [2] * 10
    assert site.dealer.slicer.progress.position == 80 * BATCH


def test_no_epoch_is_empty_while_a_restarted_loop_skips() -> None:
    site = train(lambda: [loader_of(Numbers())] * 3, sliced(0, position=90 * BATCH))
    assert [len(epoch) for epoch in site.epochs] == [1, 1, 29]


def test_script_that_restores_its_stream_skips_nothing() -> None:
    from_start = train(epochs_of(lambda: loader_of(Numbers()), 1), sliced(0))
    run = sliced(0, position=22 * BATCH, has_resumed=True)
    resumed = train(epochs_of(lambda: loader_of(Numbers(first=20 * BATCH)), 1), run)
    assert len(resumed.epochs[0]) == 20
    assert are_other_batches(resumed.job.data.sketch, from_start.job.data.sketch)


def test_loader_that_reads_ahead_to_restore_its_state_stays_divided() -> None:
    def restored() -> Iterator[Any]:
        """As torchdata's `StatefulDataLoader` does with a stream that has no state."""
        batches = iter(loader_of(Numbers()))
        list(islice(batches._sampler_iter, 10))
        list(islice(batches, 10))
        return batches

    (epoch,) = train(epochs_of(restored, 1), sliced(0, position=11 * BATCH)).epochs
    assert {len(batch) for batch in epoch[3:14]} == {BATCH // 2}


def shuffled(seed: int, **options: Any) -> DataLoader[Any]:
    return loader_of(range(SIZE), shuffle=True, generator=seeded(seed), **options)


PAIRS: dict[str, Callable[[], tuple[Any, Any]]] = {
    "unlike workers": lambda: (loader_of(range(SIZE)), loader_of(range(SIZE), num_workers=2)),
    "the same shuffle": lambda: (shuffled(0), shuffled(0)),
    "a sampler and a stream": lambda: (loader_of(range(SIZE), num_workers=1), loader_of(Numbers())),
    "the first is longer": lambda: (loader_of(range(2 * SIZE)), loader_of(range(SIZE))),
}


def zipped(make: Callable[[], tuple[Any, Any]]) -> Script:
    def script() -> Iterator[Any]:
        loaders = make()
        return (zip(*loaders, strict=False) for _ in range(2))

    return script


@pytest.mark.parametrize("make", PAIRS.values(), ids=PAIRS)
def test_paired_loaders_stay_paired(make: Callable[[], tuple[Any, Any]]) -> None:
    def run_of(seat: int) -> RunProgress:
        run = sliced(seat)  # its slices change again in the second epoch
        return run._replace(stretches=(*run.stretches, Stretch(50 * BATCH, BATCH, HALVES[seat])))

    sites = [train(zipped(make), run_of(seat)) for seat in range(2)]
    assert all(x == y for site in sites for epoch in site.epochs for x, y in epoch)
    assert samples_in(*([x for x, _ in site.epochs[1]] for site in sites)) == Counter(range(SIZE))


def test_loaders_with_independent_shuffles_are_both_divided_and_stay_independent() -> None:
    sites = [train(zipped(lambda: (shuffled(0), shuffled(1))), sliced(seat)) for seat in range(2)]
    assert all(x != y for x, y in sites[0].epochs[1])
    for loader in range(2):
        batches = ([pair[loader] for pair in site.epochs[1]] for site in sites)
        assert samples_in(*batches) == Counter(range(SIZE))


def test_paired_loaders_take_turns_if_a_placeholder_has_shortened_the_loop() -> None:
    def script() -> Iterable[Any]:
        return [islice(zip(shuffled(0), shuffled(0), strict=True), 20)]

    sites = [train(script, RunProgress(seat=n, shares_data=True), SHORTENED) for n in range(2)]
    assert all(x == y for site in sites for x, y in site.epochs[0])
    assert max(samples_in(*([x for x, _ in site.epochs[0][1:]] for site in sites)).values()) == 1


def test_loaders_that_do_not_feed_the_training_are_left_whole() -> None:
    sizes = []

    def script() -> Iterator[Any]:
        peeked, held_out = iter(loader_of(Numbers())), loader_of(Numbers())
        next(peeked)
        for training in [loader_of(range(SIZE))] * 2:
            yield training
            with torch.no_grad():
                sizes.extend(map(len, held_out))
            sizes.append(len(next(peeked)))

    site = train(script, sliced(0))
    assert {*sizes} == {BATCH} and len(site.epochs[1][-1]) == 6


def finished_batches() -> Iterator[list[int]]:
    numbers = random.sample(range(SIZE), SIZE)
    return (numbers[first : first + BATCH] for first in range(0, SIZE, BATCH))


class Finished(IterableDataset[list[int]]):
    def __iter__(self) -> Iterator[list[int]]:
        yield from finished_batches()


@pytest.mark.parametrize(
    ("make", "rules"),
    [
        (lambda: atoll.share(Finished()), RunRules(2)),
        (lambda: atoll.share(DataLoader(Finished(), None, num_workers=1)), RunRules(2)),
        (partial(next, repeat(DataLoader(Finished(), None))), SHORTENED),
    ],
    ids=["a generator", "around a loader", "with a placeholder"],
)
def test_sites_take_turns_at_finished_batches(make: Callable[[], Any], rules: RunRules) -> None:
    a, b = (train(epochs_of(make), RunProgress(seat=n, shares_data=True), rules) for n in range(2))
    assert a.job.data.batch_size == 0 and have_one_order(a, b)
    assert samples_in(a.epochs[1], b.epochs[1]) == Counter(range(SIZE))
    assert len(a.epochs[1]) == len(b.epochs[1])


def test_sites_still_take_turns_after_they_have_left_an_epoch_early() -> None:
    script = epochs_of(lambda: islice(atoll.share(Finished()), 7), 3)
    a, b = (train(script, RunProgress(seat=n, shares_data=True)) for n in range(2))
    assert [len(samples_in(a.epochs[n], b.epochs[n])) for n in (1, 2)] == [14 * BATCH] * 2


def test_persistent_workers_reshuffle_own_data_and_evaluations_do_not_count() -> None:
    def script() -> Iterator[Any]:
        loader = loader_of(Numbers(shuffle), num_workers=1, persistent_workers=True)
        for _ in range(3):
            yield loader
            with torch.no_grad():
                list(loader)

    site = train(script, RunProgress())
    assert site.epochs[1] != site.epochs[2] and site.position == 3 * SIZE


def test_share_changes_nothing_outside_a_run() -> None:
    assert list(islice(atoll.share(count()), 5)) == [0, 1, 2, 3, 4]
