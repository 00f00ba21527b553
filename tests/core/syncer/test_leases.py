"""Leases: no item of a pass is lost, and repeated items are counted."""

from __future__ import annotations

import copy
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.core.syncer.leases import MAX_UNMERGED, NO_STREAM, DataPiece, Lease, LeaseBook


def book(items: int = 10, size: int = 4) -> LeaseBook:
    return LeaseBook(items, size)


def granted(leases: LeaseBook, life: int) -> Lease:
    lease = leases.grant(f"learner-{life}", life)
    assert lease is not None
    return lease


def piece(lease: Lease) -> tuple[int, int, int]:
    return lease.piece.turn, lease.piece.first, lease.piece.stop


def free(leases: LeaseBook) -> list[tuple[int, int, int]]:
    return [(each.turn, each.first, each.stop) for each in leases.free]


# ---------------------------------------------------------------- index ranges


def test_learners_get_different_pieces_then_a_new_pass_begins() -> None:
    leases = book(items=10, size=4)
    pieces = [piece(granted(leases, life)) for life in (1, 2, 1, 2)]
    assert pieces == [(0, 0, 4), (0, 4, 8), (0, 8, 10), (1, 0, 4)]


def test_lease_is_done_when_finished_and_fully_merged() -> None:
    leases = book()
    lease = granted(leases, 1)
    assert leases.advance(1, lease.number, 100, "2", finished=False) == ""
    assert leases.advance(1, lease.number, 200, "4", finished=True) == ""
    assert leases.settle(1, 199) == []
    assert leases.settle(1, 200) == [lease.number]
    leases.finish(lease.number)
    assert leases.held == {}
    assert free(leases) == []


def test_returned_lease_starts_at_its_first_unmerged_position() -> None:
    leases = book(items=100, size=10)
    lease = granted(leases, 1)
    for tokens, at in ((100, "2"), (200, "5"), (300, "9")):
        leases.advance(1, lease.number, tokens, at, finished=False)
    leases.settle(1, 250)
    leases.give_back(1, guests=())
    assert free(leases) == [(0, 5, 10)]
    assert leases.repeats == 4


def test_returned_pieces_are_granted_first() -> None:
    leases = book(items=100, size=10)
    first, second = granted(leases, 1), granted(leases, 2)
    leases.give_back(2, guests=())
    leases.give_back(1, guests=())
    assert piece(granted(leases, 3)) == piece(first)
    assert piece(granted(leases, 3)) == piece(second)
    assert piece(granted(leases, 3)) == (0, 20, 30)


def test_finished_but_unmerged_lease_is_returned() -> None:
    leases = book()
    lease = granted(leases, 1)
    leases.advance(1, lease.number, 100, "4", finished=True)
    leases.give_back(1, guests=())
    assert free(leases) == [(0, 0, 4)]
    assert leases.repeats == 4


def test_finished_and_merged_lease_is_not_returned() -> None:
    leases = book()
    lease = granted(leases, 1)
    leases.advance(1, lease.number, 100, "4", finished=True)
    leases.settle(1, 100)
    leases.give_back(1, guests=())
    assert free(leases) == []
    assert leases.repeats == 0


def test_late_and_repeated_positions_change_nothing() -> None:
    leases = book()
    lease = granted(leases, 1)
    leases.advance(1, lease.number, 100, "1", finished=False)
    leases.advance(1, lease.number, 300, "3", finished=False)
    before = copy.deepcopy(leases)
    assert leases.advance(1, lease.number, 200, "2", finished=False) == ""
    assert leases.advance(1, lease.number, 300, "3", finished=False) == ""
    assert leases == before


@pytest.mark.parametrize(
    ("life", "tokens", "at", "finished"),
    [
        (1, -1, "2", False),
        (1, 100, "two", False),
        (1, 100, "", False),
        (1, 100, "-1", False),
        (1, 100, "²", False),
        (1, 100, "9" * 5000, False),
        (1, 100, "5", False),
        (1, 100, "3", True),
    ],
)
def test_impossible_positions_are_refused(life: int, tokens: int, at: str, finished: bool) -> None:
    leases = book()
    lease = granted(leases, 1)
    before = copy.deepcopy(leases)
    assert leases.advance(life, lease.number, tokens, at, finished) != ""
    assert leases == before


def test_position_in_another_learners_lease_changes_nothing() -> None:
    leases = book()
    lease = granted(leases, 1)
    before = copy.deepcopy(leases)
    assert leases.advance(2, lease.number, 100, "2", finished=False) == ""
    assert leases.advance(2, lease.number + 1, 100, "2", finished=False) != "", "never granted"
    assert leases == before


def test_waiting_leases_are_those_not_begun() -> None:
    leases = book()
    first, second = granted(leases, 1), granted(leases, 1)
    assert leases.waiting(1) == [first, second]
    leases.advance(1, first.number, 10, "1", finished=False)
    assert leases.waiting(1) == [second]
    assert leases.waiting(2) == []


def test_only_some_positions_are_kept_and_no_item_is_skipped() -> None:
    leases = book(items=10_000, size=10_000)
    lease = granted(leases, 1)
    for index in range(1, 2001):
        leases.advance(1, lease.number, index * 10, str(index), finished=False)
    assert len(lease.unmerged) <= MAX_UNMERGED
    leases.settle(1, 15_000)
    assert 1400 < int(lease.safe) <= 1500


# ---------------------------------------------------------------- streams


def test_returned_stream_continues_after_its_merged_part() -> None:
    leases = LeaseBook.of_streams(2)
    first, second = granted(leases, 1), granted(leases, 2)
    assert (first.piece.stream, second.piece.stream) == (0, 1)
    assert leases.grant("learner-3", 3) is None
    leases.advance(1, first.number, 100, "file-1:70", finished=False)
    leases.advance(1, first.number, 200, "file-2:10", finished=False)
    leases.settle(1, 150)
    leases.give_back(1, guests=())
    again = granted(leases, 3)
    assert again.piece == DataPiece(0, 0, 0, "file-1:70")
    assert leases.stream_repeats == 1


def test_finished_stream_starts_its_next_pass_after_the_others() -> None:
    leases = LeaseBook.of_streams(2)
    first = granted(leases, 1)
    leases.advance(1, first.number, 100, "the end", finished=True)
    assert leases.settle(1, 100) == [first.number]
    leases.finish(first.number)
    assert granted(leases, 1).piece.stream == 1
    again = granted(leases, 1)
    assert again.piece == DataPiece(1, 0, 0, "")


# ---------------------------------------------------------------- after a restart


def test_grant_from_the_log_removes_the_piece_from_the_free_ones() -> None:
    leases = book(items=20, size=4)
    old = copy.deepcopy(leases)
    granted(leases, 1)
    granted(leases, 2)
    leases.give_back(1, guests=())
    records = [copy.deepcopy(each) for each in leases.leases()]
    records.append(copy.deepcopy(granted(leases, 3)))
    for record in records:
        old.take_again(record.number, record.learner, record.incarnation, record.piece)
    assert old.free == leases.free == []
    assert piece(granted(old, 4)) == piece(granted(leases, 4)) == (0, 8, 12)


def test_pieces_without_a_record_are_granted_later() -> None:
    leases = book(items=20, size=4)
    third = [granted(leases, 1) for _ in range(3)][-1]
    old = book(items=20, size=4)
    old.take_again(third.number, "learner-1", 1, third.piece)
    assert free(old) == [(0, 0, 4), (0, 4, 8)]


# ---------------------------------------------------------------- random actions


@dataclass
class Worker:
    """A learner that works through its leases in order. `work`: the token count at each item."""

    life: int
    tokens: int = 0
    work: list[tuple[int, int, int]] = field(default_factory=list)
    at: dict[int, int] = field(default_factory=dict)


@dataclass
class Model:
    """A lease book, and what really happened to every item. `records` survive a crash."""

    book: LeaseBook
    workers: dict[int, Worker] = field(default_factory=dict)
    merged: dict[tuple[int, int], int] = field(default_factory=dict)
    consumed: int = 0
    kept: LeaseBook = field(default_factory=LeaseBook)
    records: list[tuple[str, Lease | int]] = field(default_factory=list)

    def grant(self, life: int) -> None:
        worker = self.workers.setdefault(life, Worker(life))
        lease = granted(self.book, life)
        worker.at[lease.number] = lease.piece.first
        self.records.append(("grant", copy.deepcopy(lease)))

    def consume(self, life: int, count: int) -> None:
        worker = self.workers.get(life)
        if worker is None or not worker.at:
            return
        number = min(worker.at)
        lease = self.book.find(number)
        assert lease is not None
        for _ in range(count):
            if worker.at[number] == lease.piece.stop:
                break
            worker.tokens += 7
            worker.work.append((worker.tokens, lease.piece.turn, worker.at[number]))
            worker.at[number] += 1
            self.consumed += 1
        at = worker.at[number]
        if at > lease.piece.first:
            wrong = self.book.advance(life, number, worker.tokens, str(at), at == lease.piece.stop)
            assert wrong == ""
        if at == lease.piece.stop:
            del worker.at[number]

    def settle(self, life: int, share: int) -> None:
        worker = self.workers.get(life)
        if worker is None:
            return
        tokens = worker.tokens * share // 4
        for at, turn, index in worker.work:
            if at <= tokens:
                self.merged[turn, index] = self.merged.get((turn, index), 0) + 1
        worker.work = [each for each in worker.work if each[0] > tokens]
        for number in self.book.settle(life, tokens):
            self.book.finish(number)
            self.records.append(("done", number))

    def go(self, life: int) -> None:
        if self.workers.pop(life, None) is not None:
            self.book.give_back(life, guests=())
            self.records.append(("gone", life))

    def keep(self) -> None:
        self.kept, self.records = copy.deepcopy(self.book), []

    def crash(self) -> None:
        self.book = copy.deepcopy(self.kept)
        for kind, what in self.records:
            if isinstance(what, Lease):
                self.book.take_again(what.number, what.learner, what.incarnation, what.piece)
            elif kind == "done":
                self.book.finish(what)
            else:
                self.book.give_back(what, guests=())

    def drain(self) -> None:
        """End all lives, and let a last one finish the current pass."""
        for life in sorted(self.workers):
            self.go(life)
        last = 1_000_000
        while self.book.free or self.book.next_index:
            self.grant(last)
            while self.workers[last].at:
                self.consume(last, 5)
        if last in self.workers:
            self.settle(last, 4)


ACTIONS = st.lists(
    st.tuples(
        st.sampled_from(["grant", "consume", "consume", "settle", "go", "keep", "crash"]),
        st.integers(1, 4),
        st.integers(0, 4),
    ),
    max_size=120,
)


def play(actions: list[tuple[str, int, int]], items: int, size: int, crashes: bool) -> Model:
    model = Model(book(items, size))
    model.keep()
    lives = {slot: slot for slot in range(1, 5)}
    for action, slot, count in actions:
        life = lives[slot]
        if action == "grant":
            model.grant(life)
        elif action == "consume":
            model.consume(life, count)
        elif action == "settle":
            model.settle(life, count)
        elif action == "go":
            model.go(life)
            lives[slot] += 4
        elif crashes:
            getattr(model, action)()
    model.drain()
    return model


def missing(model: Model) -> list[tuple[int, int]]:
    every = [(turn, at) for turn in range(model.book.turn) for at in range(model.book.items)]
    return [each for each in every if each not in model.merged]


@given(ACTIONS, st.integers(1, 17), st.integers(1, 6))
@pytest.mark.slow
def test_every_item_is_merged_and_repeats_are_counted(
    actions: list[tuple[str, int, int]], items: int, size: int
) -> None:
    model = play(actions, items, size, crashes=False)
    assert missing(model) == []
    assert model.consumed - model.book.turn * items == model.book.repeats


@pytest.mark.slow
@given(ACTIONS, st.integers(1, 17), st.integers(1, 6))
def test_crash_that_loses_positions_loses_no_items(
    actions: list[tuple[str, int, int]], items: int, size: int
) -> None:
    model = play(actions, items, size, crashes=True)
    assert missing(model) == []
    assert model.book.held == {}


def test_lease_of_a_range_has_no_stream() -> None:
    assert granted(book(), 1).piece.stream == NO_STREAM
