"""The book of leases and its reader: no block is skipped, and none is held twice."""

from __future__ import annotations

import copy

from hypothesis import given
from hypothesis import strategies as st

from atoll.core.job import Data, Job
from atoll.core.messages import Granted
from atoll.core.plans import Plan
from atoll.core.workload.lease_reader import LeaseReader
from atoll.core.workload.leases import LeaseBook


def granted(book: LeaseBook, life: int, span: int = 1) -> int:
    """Grant a lease and save it. Returns its first block."""
    lease = book.grant(life, span, takes_leftovers=span == 1)
    book.note_saved(lease.number, life, lease.blocks)
    return lease.first_block


def test_lives_get_different_blocks_and_passes_follow_each_other() -> None:
    book = LeaseBook(25, 10)
    assert [granted(book, life) for life in (1, 2)] == [0, 1] and book.epoch == 0
    assert granted(book, 1) == 2 and book.epoch == 1
    granted(book, 1)
    assert book.to_read(1) == (Granted(1, 0, 10), Granted(3, 20, 5), Granted(4, 25, 10))
    granted(book, 1)
    assert book.to_read(1)[-1] == Granted(4, 25, 10, num_leases=2)


def test_site_with_larger_batches_gets_blocks_that_begin_and_end_with_them() -> None:
    book, job = LeaseBook(100, 8), Job(Data(6, 9, 100, "indexed"), epochs=1, replicas=2)
    assert book.blocks_per_lease(Plan.of(job)) == 3
    assert [granted(book, 1), granted(book, 2, 3), granted(book, 1)] == [0, 3, 1]
    assert book.grant(2, 3).blocks == range(2, 3), "if no site with smaller batches is left"


def test_lease_is_told_once_it_is_saved_and_until_it_is_used() -> None:
    book = LeaseBook(100, 10)
    granted(book, 1)
    book.grant(1)
    assert book.to_read(1) == (Granted(1, 0, 10),)
    book.note_saved(2, 1, range(1, 2))
    book.begin(1, 2, step=5)
    assert book.to_read(1) == (Granted(2, 10, 10),)


def test_lease_is_done_when_the_step_that_began_the_next_is_merged() -> None:
    book = LeaseBook(100, 10)
    for _ in range(2):
        granted(book, 1)
    book.begin(1, 1, step=1)
    assert book.done_leases(1, 100) == []
    book.begin(1, 2, step=5)
    book.begin(1, 2, step=6)
    assert book.done_leases(1, 4) == []
    assert [lease.first_block for lease in book.done_leases(1, 5)] == [0]


def test_blocks_of_a_life_that_ends_are_granted_first_and_begun_ones_are_counted() -> None:
    book = LeaseBook(100, 10)
    for life in (1, 2, 1):
        granted(book, life)
    book.begin(1, 1, step=1)
    book.give_back(1)
    assert [granted(book, 2) for _ in range(3)] == [0, 2, 3]
    assert book.repeated_samples == 10


@given(
    actions=st.lists(st.tuples(st.sampled_from("gggdet"), st.integers(1, 3)), max_size=40),
    num_before_snapshot=st.integers(0, 40),
)
def test_snapshot_and_log_lose_no_block_and_hold_none_twice(
    actions: list[tuple[str, int]], num_before_snapshot: int
) -> None:
    """Grants and done blocks are in the log. That a life has returned its blocks may not be."""
    book, restored, done = LeaseBook(100, 10), LeaseBook(100, 10), []
    for number, (action, life) in enumerate(actions):
        if action == "g":
            granted(book, life, span=life)
            restored.note_saved(book.next_number - 1, life, book.held_by(life)[-1].blocks)
        elif action == "e":
            book.give_back(life)
        elif action == "t" and book.held_by(life):
            book.take_back(life, book.held_by(life)[-1])
        elif book.held_by(life):
            blocks = book.held_by(life)[0].blocks
            done += blocks
            book.remove(blocks)
            restored.remove(blocks)
        if number < num_before_snapshot:
            restored = copy.deepcopy(book)
    for kept in (book, restored):
        held = [at for leases in kept.by_life.values() for lease in leases for at in lease.blocks]
        assert sorted([*held, *kept.returned, *done]) == list(range(book.first_new_block))


def test_reader_goes_through_its_leases_and_returns_less_if_they_run_out() -> None:
    reader, leases = LeaseReader(), (Granted(3, 0, 4), Granted(6, 20, 2, num_leases=2))
    assert (reader.draw(leases, 4), reader.lease) == ([0, 1, 2, 3], 3)
    assert (reader.draw(leases, 3), reader.lease) == ([20, 21, 22], 7)
    assert reader.draw(leases, 3) == [23]
    assert reader.draw(leases, 3) == []


def test_reader_does_not_finish_the_lease_of_a_former_life() -> None:
    reader = LeaseReader()
    reader.draw((Granted(3, 0, 4),), 1)
    assert reader.draw((), 1) == []
    assert reader.draw((Granted(9, 8, 4),), 1) == [8]
