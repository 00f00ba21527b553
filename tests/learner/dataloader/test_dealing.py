"""The sites share out the batches of any loader. The leases are the syncer's own."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterator, Sized
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import chain, count, islice
from typing import Any, cast

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import atoll
from atoll.core.batch_slices import NO_SLICE, BatchSlice, Stretch
from atoll.core.job import Data, Job, RunRules, assign
from atoll.core.messages import Granted, RunProgress
from atoll.core.plans import Plan
from atoll.core.settings import ProtocolSettings
from atoll.core.workload.leases import LeaseBook
from atoll.core.workload.order import EpochOrder
from atoll.learner.channel import Channel
from atoll.learner.data import DataGroup, SharedSamples
from atoll.learner.dataloader import sampler_hook, sources
from atoll.learner.dataloader.dealing import Dealer
from atoll.learner.run_terms import RunTerms
from atoll.learner.unedited.guess.loop import training_sources
from learner.dataloader.loaders import KINDS, ROWS, loader_of, seeded

Make = Callable[[int], DataLoader[Any]]


@pytest.fixture(autouse=True)
def _as_under_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sources, "state", sources.HookState())
    new_process()


def new_process() -> None:
    sources.state = sources.HookState()
    sampler_hook.watch(lambda: True)


@dataclass
class Process:
    """Has what a dealer needs of a learner."""

    run_progress: RunProgress
    data_seed: int
    data_group: DataGroup = DataGroup()  # noqa: RUF009
    exchange: Callable[[Any], list[Any]] = lambda own: [own]
    progress: float = 0.0
    run_seed, terms = 7, RunTerms(ProtocolSettings(M=2), has_length=False)

    def shared_samples(self, num_rows: int, *amounts: int) -> SharedSamples:
        rows = SharedSamples(Channel(progress=self.run_progress), EpochOrder(num_rows, 0))
        if self.run_progress.lease_items:
            rows.reserve(*amounts)
        return rows

    def seed_of_seat(self, seat: int) -> int:
        return 100 + seat

    def dealer(self, job: Job, rules: RunRules = RunRules(2)) -> Dealer:  # noqa: B008
        return Dealer(self, job, assign(job, rules))  # type: ignore[arg-type]


def job_of(loader: DataLoader[Any], **facts: Any) -> Job:
    return Job(atoll.data_of(loader), epochs=2, **facts)


@contextmanager
def own_order(loader: DataLoader[Any], seed: int) -> Iterator[None]:
    """As at a site without leases."""
    dealer = Process(RunProgress(), seed).dealer(Job())
    dealer.set_main_loader(loader)
    yield
    dealer.remove()


def epochs_of(loader: DataLoader[Any]) -> Iterator[list[int]]:
    return chain.from_iterable(loader for _ in count())


def two_passes(*sites: list[DataLoader[Any]], speeds: tuple[int, ...], size: int) -> Counter[int]:
    """What sites read of the leases on two passes. A site has a loader for each process."""
    book, dice = LeaseBook(len(ROWS), size), random.Random(0)
    jobs = [job_of(loaders[0], replicas=len(loaders)) for loaders in sites]
    spans = [book.blocks_per_lease(Plan.of(job)) for job in jobs]
    while book.epoch < 2 or book.returned:
        (site,) = dice.choices(range(len(sites)), speeds)
        lease = book.grant(site, spans[site], spans[site] == min(spans))
        book.note_saved(lease.number, site, lease.blocks)
    read = Counter[int]()
    for site, loaders in enumerate(sites):
        places = {each.number: book.positions_of(each.blocks) for each in book.held_by(site)}
        leases = [Granted(number, at.start, len(at)) for number, at in places.items()]
        leases = [lease for lease in leases if lease.first_sample < 2 * len(ROWS)]
        leases.append(Granted(book.next_number, 2 * len(ROWS), size))  # where we stop
        for loader in loaders:
            torch.manual_seed(site)
            process = Process(RunProgress(lease_items=size, leases=tuple(leases)), site)
            dealer = process.dealer(jobs[site])
            dealer.set_main_loader(loader)
            for batch in epochs_of(loader):
                if dealer.epoch == 2:
                    break
                read.update(batch)
    return read


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_sites_of_any_speed_and_seed_read_each_row_once_in_a_pass(make: Make) -> None:
    sites = [[make(seed)] for seed in range(4)]
    assert two_passes(*sites, speeds=(4, 2, 1, 1), size=16) == Counter(ROWS * 2)


@pytest.mark.parametrize(
    ("size", "batch_size", "num_processes"), [(4, 8, 1), (20, 16, 1), (8, 3, 1), (4, 2, 8)]
)
def test_sites_may_have_other_batches_and_other_processes(
    size: int, batch_size: int, num_processes: int
) -> None:
    samplers = [DistributedSampler[int](ROWS, num_processes, rank) for rank in range(num_processes)]
    large = [loader_of(batch_size=batch_size, sampler=sampler) for sampler in samplers]
    read = two_passes([loader_of(batch_size=2, shuffle=True)], large, speeds=(2, 1), size=size)
    assert not Counter(ROWS * 2) - read
    assert read.total() < 2 * (len(ROWS) + num_processes), "the sampler pads its last batch"


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_sites_without_leases_read_all_rows_in_orders_of_their_own(make: Make) -> None:
    orders = []
    for seat in range(2):
        loader = make(0)
        Process(RunProgress(seat=seat), seat).dealer(job_of(loader)).set_main_loader(loader)
        orders.append([row for batch in islice(epochs_of(loader), len(loader)) for row in batch])
    assert sum(one == other for one, other in zip(*orders, strict=False)) < 20
    assert all(len(set(order)) > 0.7 * len(ROWS) for order in orders)


@pytest.mark.parametrize("is_restarted", [True, False], ids=["restarted", "rejoined"])
def test_site_with_its_own_data_continues_where_its_merged_work_ends(is_restarted: bool) -> None:
    def start(run: RunProgress) -> tuple[Process, Dealer, Iterator[list[int]]]:
        loader, process = (
            loader_of(batch_size=4, shuffle=True),
            Process(run, data_seed=run.setbacks),
        )
        dealer = process.dealer(job_of(loader))
        dealer.set_main_loader(loader)
        next(iter(loader))  # trainers peek
        return process, dealer, epochs_of(loader)

    def train(num_steps: int) -> list[int]:
        rows = []
        for batch in islice(batches, num_steps):
            rows += batch
            dealer.count_batches()
        return rows

    process, dealer, batches = start(RunProgress(seat=1, setbacks=1))
    merged = train(40)
    assert dealer.slicer.progress is not None
    later = RunProgress(seat=1, setbacks=2, position=dealer.slicer.progress.position)
    train(20)
    process.run_progress = later
    if is_restarted:
        process, dealer, batches = start(later)
    assert sorted(merged + train(61)) == ROWS


@pytest.mark.parametrize("num_alone", [0, 21])
def test_sites_of_a_trainer_divide_each_of_its_loaders_and_keep_pairs(num_alone: int) -> None:
    """As in Lightning. The second site joins when the first has trained `num_alone` batches."""
    job, rows = Job(Data(num_batches=101), epochs=1), [set[int](), set[int]()]
    for seat, num_done in enumerate((0, num_alone)):
        loaders = [loader_of(batch_size=4, shuffle=True, generator=seeded(n)) for n in (0, 1, 1)]
        dealer = Process(RunProgress(seat=seat), seat, progress=(num_done + 0.5) / 101).dealer(job)
        for loader in loaders:
            dealer.set_main_loader(loader)
        num_steps = (102 + num_alone) // 2 - num_done
        for first, second, paired in islice(zip(*loaders, strict=True), num_steps):
            assert first != second == paired
            rows[0].update(first)
            rows[1].update(second)
    assert rows == [set(ROWS)] * 2


def test_workers_only_prefetch_two_steps_of_leased_batches() -> None:
    loader = loader_of(batch_size=4, num_workers=1, prefetch_factor=256)
    dealer = Process(RunProgress(lease_items=16), 0).dealer(Job(job_of(loader_of()).data, 8, 10))
    dealer.set_main_loader(loader)
    assert loader.prefetch_factor == 8
    dealer.remove()
    assert loader.prefetch_factor == 256


def test_script_keeps_its_random_numbers_and_gets_its_loader_back() -> None:
    loader = loader_of(batch_size=4)
    dealer = Process(RunProgress(seat=1), 1).dealer(job_of(loader))
    dealer.set_main_loader(loader)
    epoch, before = iter(loader), (random.getstate(), torch.get_rng_state().tolist())
    assert next(epoch) != ROWS[:4] and len(loader) == 101
    assert before == (random.getstate(), torch.get_rng_state().tolist())
    dealer.remove()
    assert next(iter(loader)) == ROWS[:4]


@pytest.mark.parametrize(
    ("make", "are_apart"),
    [
        (lambda rank: loader_of(batch_size=4, sampler=DistributedSampler(ROWS, 2, rank)), True),
        (lambda rank: loader_of(batch_size=4, shuffle=True, generator=seeded(rank)), True),
        (lambda _: loader_of(batch_size=4, shuffle=True, generator=seeded(0)), False),
    ],
    ids=["parts", "a seed for each", "the same rows, as with tensor parallelism"],
)
def test_processes_only_read_the_same_if_they_do_so_alone(make: Make, are_apart: bool) -> None:
    said: dict[int, Any] = {}
    for _ in range(2):  # the second time, each hears what the other has said
        firsts = []
        for rank in range(2):

            def exchange(own: Any, rank: int = rank) -> list[Any]:
                said[rank] = own
                return list(said.values())

            loader = make(rank)
            process = Process(RunProgress(), 0, DataGroup(rank, 2), exchange)
            process.dealer(job_of(loader, replicas=2)).set_main_loader(loader)
            firsts.append(next(iter(loader)))
    assert (firsts[0] != firsts[1]) == are_apart


@pytest.mark.parametrize(
    ("share", "run_progress", "lengths"),
    [
        (0.25, {}, [26, 26, 101]),
        (1.0, {}, [101, 101, 101]),
        (0.0, {}, [101, 101, 101]),
        (0.25, {"adds_up": True}, [101, 101, 101]),
    ],
    ids=["one of four sites", "alone", "without a syncer", "its own data"],
)
def test_epoch_ends_with_the_runs_pass_after_a_whole_step_but_the_last_is_whole(
    share: float, run_progress: dict[str, Any], lengths: list[int]
) -> None:
    loader, found = loader_of(batch_size=4), []
    process = Process(RunProgress(lease_items=16, **run_progress), 0)
    process.run_progress = process.run_progress._replace(leases=(Granted(1, 0, 16),))
    dealer = process.dealer(replace(job_of(loader, accumulation=4), epochs=3))
    dealer.set_main_loader(loader)
    for _ in range(3):
        ends = []
        for number, _ in enumerate(loader, 1):
            dealer.epochs.begin_batch()
            ends.append(dealer.epochs.is_last_batch)
            if number % 2 == 0 or number == len(loader):
                process.progress += share and 1 / (3 * 51 * share) - 1e-9
                dealer.stepped()
        found.append(len(ends))
        assert ends == [False] * (len(ends) - 1) + [len(ends) < len(loader)]
    assert found == pytest.approx(lengths, abs=2) and found[0] % 2 == (found[0] == len(loader))


# ---------------------------------------------------------------- unedited loops


def followed(model: nn.Module, part: BatchSlice, seat: int = 0) -> Dealer:
    """As after the step at which it joins, and the whole one that follows."""
    found = training_sources()
    job = job_of(found[0].loader, ends_itself=True)
    stretches = (Stretch(0, job.global_batch_size, part),) if part.size < 1 else ()
    dealer = Process(RunProgress(part=part, seat=seat, stretches=stretches), seat).dealer(job)
    dealer.follow([model], found)
    for _ in range(2):
        dealer.count_batches()
    return dealer


@pytest.mark.parametrize("num_workers", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_restarted_loop_trains_what_its_seat_still_owes(num_workers: int) -> None:
    """The second seat has no slice of batches 30 to 39. Its loop is killed after 20 steps."""
    half = BatchSlice(0.5, 1)
    stretches = (Stretch(0, 8, half), Stretch(240, 8, NO_SLICE), Stretch(320, 8, half))

    def train(run_progress: RunProgress, num_steps: int) -> tuple[list[int], int]:
        new_process()
        loader = loader_of(batch_size=8, shuffle=True, num_workers=num_workers)
        dealer = Process(run_progress, run_progress.seat).dealer(job_of(loader, ends_itself=True))
        dealer.set_main_loader(loader)
        rows = []
        for batch in islice(loader, num_steps):
            rows += batch
            dealer.count_batches()
        assert dealer.slicer.progress is not None
        return rows, dealer.slicer.progress.position

    order, _ = train(RunProgress(stretches=(Stretch(0, 8, BatchSlice()),)), 50)
    before, position = train(RunProgress(seat=1, stretches=stretches), 20)
    assert position == 20 * 8, "prefetched batches don't count"
    after, _ = train(RunProgress(seat=1, stretches=stretches, position=position), 20)
    owed = [half.of(order[8 * n : 8 * n + 8], 2) for n in (*range(30), *range(40, 50))]
    assert before + after == [row for batch in owed for row in batch]


@pytest.mark.parametrize("kind", ["a shuffle", "a generator", "endless"])
def test_slices_add_up_to_each_row_once_in_every_later_epoch(kind: str) -> None:
    epochs = []
    for seed, part in enumerate((BatchSlice(0, 0.5), BatchSlice(0.5, 1))):
        torch.manual_seed(seed)
        new_process()
        loader = KINDS[kind](seed)
        first_epoch = iter(loader)
        next(first_epoch)
        followed(nn.Linear(1, 1), part)
        assert len(list(first_epoch)) == 100
        epochs.append(list(loader))
    assert [len(batch) for batch in epochs[0]] == [2] * 101
    counts = Counter(row for epoch in epochs for batch in epoch for row in batch)
    assert counts.keys() == {*ROWS} and counts.total() == len(ROWS) + 2, "the short batch overlaps"


@pytest.mark.parametrize("num_processes", [1, 2])
def test_each_site_gets_every_position_of_a_sorted_batch(num_processes: int) -> None:
    """The second site may have two processes, which each have every other sample."""
    places, halves = Counter[int](), (BatchSlice(0, 0.5), BatchSlice(0.5, 1))
    for number in range(40):
        ours, theirs = (Stretch(0, 16, half, 4).part_of(number) for half in halves)
        first = ours.of(range(16), 2)
        ranks = [range(rank, 16, num_processes) for rank in range(num_processes)]
        second = [place for batch in ranks for place in theirs.of(batch, 2)]
        assert len(first) == 8 and first == sorted(first)
        assert sorted(first + second) == list(range(16))
        places.update(first)
    assert all(16 <= places[place] <= 24 for place in range(16))


def test_loader_that_skips_batches_to_restore_its_state_stays_divided() -> None:
    """As torchdata's `StatefulDataLoader` does with a sampler that has no state."""
    loader = loader_of(batch_size=8, shuffle=True)
    epoch = iter(loader)
    list(islice(epoch._sampler_iter, 30))
    next(epoch)
    dealer = followed(nn.Linear(1, 1), BatchSlice(0, 0.5))
    for _ in epoch:
        dealer.count_batches()
    assert dealer.slicer.num_trained == len(loader)
    assert {len(batch) for batch in islice(loader, 50)} == {4}


def test_evaluations_are_never_sliced_and_new_training_loaders_are() -> None:
    model, training = nn.Linear(1, 1), loader_of(batch_size=8, shuffle=True)
    held_out = loader_of(rows=range(1, 67), batch_size=8)
    list(held_out)
    epoch = iter(training)
    next(epoch)
    dealer = followed(model, BatchSlice(0, 0.5))
    assert len(next(iter(loader_of(batch_size=8)))) == 4, "a new loader for each epoch"
    assert len(next(iter(training))) == 4 and len(next(iter(held_out))) == 8
    with torch.no_grad():
        assert len(next(iter(training))) == 8
    shard = iter(loader_of(rows=range(500, 600), batch_size=8))
    next(shard)
    dealer.count_batches()
    assert len(next(shard)) == 4, "a new dataset, from the step after its first"
    model.eval()
    assert len(next(iter(training))) == 8


def test_user_can_name_the_training_loader_by_its_size() -> None:
    both = zip(loader_of(batch_size=8), loader_of(rows=range(30), batch_size=8), strict=False)
    next(both)
    (named,) = training_sources(num_samples=30)
    assert len(cast(Sized, named.data)) == 30
    with pytest.raises(LookupError, match="have 403 and 30 samples"):
        training_sources(num_samples=31)


def test_loader_whose_workers_have_only_prefetched_is_not_the_training_loader() -> None:
    """ultralytics starts the workers of its validation loader before it trains."""
    epoch = iter(loader_of(batch_size=8))
    next(epoch)
    idle = iter(loader_of(rows=range(30), batch_size=8, num_workers=1))
    assert [source.data for source in training_sources()] == [ROWS] and idle


def test_loader_only_gets_the_sites_own_batches_and_builds_no_second_order() -> None:
    class Counted(list[int]):
        num_orders = 0

        def __iter__(self) -> Iterator[int]:
            self.num_orders += 1
            return super().__iter__()

    leases = Granted(1, 64, 16), Granted(2, 16, 16)  # the second is from a lost site
    loader = loader_of(batch_size=4, sampler=(sampler := Counted(ROWS)))
    process = Process(RunProgress(lease_items=16, leases=leases), 0)
    process.dealer(job_of(loader)).set_main_loader(loader)
    assert [batch[0] for batch in islice(loader, 10)] == [64, 68, 72, 76, 16, 20, 24, 28, 28, 28]
    assert sampler.num_orders == 1
