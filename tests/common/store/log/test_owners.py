"""Many processes compete for one run, with kills, freezes and lost answers. Nothing that was
acknowledged is ever lost.
"""

from __future__ import annotations

import json

import pytest

from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.log import Fenced, RunExists, RunNotFound
from atoll.common.store.log.entries import Decided, Stopped
from atoll.common.store.log.reader import Cursor, Recovered, Trimmed, read_run
from atoll.common.store.log.retention import Retention, remove_unneeded
from atoll.common.store.log.snapshots import Kept, Snapshot, write_snapshot
from atoll.common.store.log.writer import Writer, begin_run, take_over
from common.store.log.interleaved import AnswerLost, Faults, Process, Scheduler

KEEP = Retention()
NUM_FACTS = 12
"""How many numbers an owner writes before it gives up the run."""


def facts_of(run: Recovered) -> list[int]:
    """All numbers in the run, in order."""
    found: list[int] = [] if run.snapshot is None else json.loads(run.snapshot.core)
    for entry in run.entries:
        found += [fact.number for fact in entry.facts if isinstance(fact, Decided)]
    return found


class Owner:
    """Takes the run over repeatedly, and writes numbers. `told` has the acknowledged ones."""

    def __init__(self, name: int, told: list[int], lives: int) -> None:
        self.name = name
        self.told = told
        self.lives = lives

    def work(self, blobs: Blobs) -> None:
        for life in range(self.lives):
            try:
                self._serve(blobs, self.name * 1000 + life * 100)
            except Fenced:
                pass
            except AnswerLost:
                pass  # a syncer would try again; here its next life does

    def _serve(self, blobs: Blobs, first: int) -> None:
        try:
            run = read_run(blobs)
            writer = take_over(blobs, run)
        except RunNotFound:
            try:
                writer, run = begin_run(blobs, "reef", {}), None
            except RunExists:
                return
        state = [] if run is None else facts_of(run)
        kept = () if run is None or run.snapshot is None else run.snapshot.kept
        for number in range(first, first + NUM_FACTS):
            self._append(blobs, writer, number)
            state.append(number)
            self.told.append(number)
            if number % 4 == 3:
                kept = KEEP.kept([*kept, Kept(writer.number, 0, 0, "")])
                core = json.dumps(state).encode()
                at = (writer.number, writer.digest, writer.epoch, writer.owners)
                snapshot = Snapshot(*at, {}, None, {}, {}, core, kept)
                write_snapshot(blobs, snapshot)
                remove_unneeded(blobs, snapshot)

    def _append(self, blobs: Blobs, writer: Writer, number: int) -> None:
        while True:
            try:
                writer.append([Decided(number, "number", ())])
                return
            except AnswerLost:
                continue


def follow(blobs: Blobs, heard: list[list[int]]) -> None:
    """Read the log slowly while others write. If old entries are gone, start at a snapshot."""
    for _ in range(3):
        try:
            run = read_run(blobs)
        except RunNotFound:
            continue
        state, at = facts_of(run), run.end
        for _ in range(20):
            try:
                entry = at.read()
            except Trimmed:
                break
            if entry is not None:
                state += [fact.number for fact in entry.facts if isinstance(fact, Decided)]
        heard.append(state)


MORE_SEEDS = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(25, 150)]


@pytest.mark.parametrize("seed", [*range(25), *MORE_SEEDS])
def test_owners_lose_nothing_that_was_acknowledged(seed: int) -> None:
    told: list[int] = []
    heard: list[list[int]] = []
    scheduler = Scheduler(seed, Faults(killed=0.004, answer_lost=0.02, frozen=0.03))
    owners = [Process(f"owner-{n}", Owner(n, told, lives=3).work) for n in range(1, 5)]
    readers = [Process(f"reader-{n}", lambda blobs: follow(blobs, heard)) for n in range(2)]
    scheduler.run([*owners, *readers], num_operations=3000)

    run = read_run(scheduler.store)
    found = facts_of(run)
    assert len(found) == len(set(found)), "counted twice"
    assert set(told) <= set(found), "lost"
    for state in heard:
        assert state == found[: len(state)], "a reader has heard of something else"


def test_stopped_run_can_be_taken_over_without_waiting() -> None:
    store = Scheduler(0, Faults()).store
    writer = begin_run(store, "reef", {"P": 4})
    writer.append([Stopped(has_ended=True)])
    last = read_run(store).entries[-1]
    assert last.facts == (Stopped(has_ended=True),) and last.epoch == 1


def test_run_can_only_start_once() -> None:
    store = Scheduler(0, Faults()).store
    begin_run(store, "reef", {})
    with pytest.raises(RunExists, match="'reef' already exists"):
        begin_run(store, "reef", {})


def test_entry_is_retried_after_the_store_was_unreachable() -> None:
    store = Scheduler(0, Faults()).store
    writer = begin_run(store, "reef", {})
    create, failures = store.create, [True, True]

    def fails(name: str, body: bytes) -> bool:
        made = create(name, body)
        if failures.pop():
            raise StoreError("no answer")
        return made

    store.create = fails  # type: ignore[assignment]
    with pytest.raises(StoreError, match="no answer"):
        writer.append([Decided(1, "number", ())])
    failures.append(False)
    writer.append([Decided(1, "number", ())])
    store.create = create
    assert facts_of(read_run(store)) == [1]


def test_position_reads_one_entry_after_the_other() -> None:
    store = Scheduler(0, Faults()).store
    writer, at = begin_run(store, "reef", {}), Cursor(store)
    assert at.read() is not None and at.read() is None
    writer.append([Decided(1, "number", ())])
    entry = at.read()
    assert entry is not None and at.number == 2 and at.digest == writer.digest
