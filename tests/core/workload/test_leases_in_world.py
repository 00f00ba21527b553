"""Leases in a whole simulated run: no item is lost, and learners always have data."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from atoll.core.job import Data, Job
from atoll.core.plans import Plan
from atoll.core.workload.leases import Lease, LeaseBook
from atoll.simulator.learner_node import SAMPLES_PER_STEP
from atoll.simulator.payload import Payload
from pair import FAST, ROUGH, Run, sail

ITEMS = 300
DATA: dict[str, Any] = {"dataset_items": ITEMS, "lease_items": 20, "max_away_s": 20.0}


def book_of(run: Run) -> LeaseBook:
    return run.world.syncer.core.state.workload.leases


def leases_of(run: Run) -> list[Lease]:
    return [lease for leases in book_of(run).by_life.values() for lease in leases]


def first_pass_is_over(run: Run) -> bool:
    """Whether all items of the first pass are merged into every fragment."""
    book = book_of(run)
    ahead = [*book.returned, *(lease.first_block for lease in leases_of(run))]
    return book.epoch > 0 and min(ahead) * book.block_size >= ITEMS


def unmerged_items(run: Run) -> list[int]:
    """Items of the first pass that aren't merged into every fragment."""
    world, fragments = run.world, range(run.world.settings.P)

    def is_merged(index: int) -> bool:
        return any(
            all(world.checks.merged_up_to.get((name, life, p), 0) >= tokens for p in fragments)
            for name, life, tokens in world.data.items.get(index, [])
        )

    return [index for index in range(ITEMS) if not is_merged(index)]


def times_trained(run: Run) -> list[int]:
    return [len(run.world.data.items.get(index, [])) for index in range(ITEMS)]


def test_without_failures_every_item_of_a_pass_is_trained_once() -> None:
    run = sail([1.0, 1.3], run=DATA)
    run.until(lambda: first_pass_is_over(run), 300.0)
    assert times_trained(run) == [1] * ITEMS
    assert unmerged_items(run) == []
    assert book_of(run).repeated_samples == 0
    steps = sum(node.step for node in run.world.learners.values())
    assert sum(node.repeats for node in run.world.learners.values()) <= 2 * SAMPLES_PER_STEP, steps


def test_unmerged_items_of_a_killed_learner_are_trained_by_others() -> None:
    run = sail([1.0, 1.0, 1.0], run=DATA)
    run.at_rest()
    run.steps(14, "b")
    run["b"].kill()
    assert any(lease.is_begun for lease in book_of(run).held_by(run["b"].core.state.incarnation))
    run.until(lambda: first_pass_is_over(run), 400.0)
    num_again = times_trained(run).count(2)
    assert 0 < num_again <= book_of(run).repeated_samples < num_again + DATA["lease_items"]
    assert set(times_trained(run)) == {1, 2}
    assert unmerged_items(run) == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_every_item_is_merged_despite_many_failures(seed: int) -> None:
    run = sail([1.0, 0.8, 1.2], ROUGH, DATA)
    run.at_rest()
    for name in ("a", "b", "c"):
        run.steps(5, name)
        run[name].kill()
        run.world.syncer.kill()
        run.go(3.0 + seed)
        run.world.syncer.start()
        run[name].start()
    run["a"].cut_link()
    run.go(30.0)
    run["a"].restore_link()
    run.until(lambda: first_pass_is_over(run), 600.0)
    assert unmerged_items(run) == []


def test_lost_grants_are_sent_again() -> None:
    run = sail([1.0, 1.0], replace(FAST, loss=0.4), DATA)
    run.go(120.0)
    for node in run.world.learners.values():
        before = node.repeats
        run.until(lambda node=node: bool(node.core.state.run.leases), 30.0)  # type: ignore[misc]
        assert node.repeats - before < 30 * SAMPLES_PER_STEP
    assert book_of(run).first_new_block > 10


def test_learner_without_a_link_repeats_its_data() -> None:
    run = sail([1.0, 1.0], run=DATA | {"max_away_s": 1000.0})
    run.at_rest()
    run.go(10.0)
    repeats, steps = run["a"].repeats, run["a"].step
    run["a"].cut_link()
    run.go(8.0)
    assert run["a"].repeats == repeats, "it still has two leases"
    run.go(30.0)
    assert run["a"].step >= steps + 36
    repeats = run["a"].repeats
    assert repeats > SAMPLES_PER_STEP * 10
    run["a"].restore_link()
    run.go(20.0)
    repeats = run["a"].repeats
    run.go(20.0)
    assert run["a"].repeats == repeats, "it has leases again"


def test_syncer_that_has_forgotten_what_was_read_still_grants_leases() -> None:
    small = DATA | {"lease_items": SAMPLES_PER_STEP, "max_away_s": 1000.0}
    run = sail([1.0, 1.0], run=small, H=48, P=2)
    run.at_rest()
    run.go(34.0)
    assert len(leases_of(run)) > 20
    syncer = run.world.syncer
    syncer.snapshot = syncer.core.durable()
    for (
        life,
        leases,
    ) in syncer.snapshot.workload.leases.by_life.items():  # only grants are written at once
        syncer.snapshot.workload.leases.by_life[life] = [
            Lease(at.number, at.first_block, True) for at in leases
        ]
    syncer.kill()
    run.world.syncer.start()
    run.go(15.0)
    repeats = [node.repeats for node in run.world.learners.values()]
    run.go(30.0)
    assert [node.repeats for node in run.world.learners.values()] == repeats, (
        "a learner has no lease"
    )
    run.until(lambda: first_pass_is_over(run), 600.0)
    assert unmerged_items(run) == []


class Trainers(Payload):
    """c has another dataset of the same size."""

    def plan(self, learner: str) -> Plan:
        digest = "other" if learner == "c" else "same"
        return Plan.of(Job(Data(5, num_rows=ITEMS, order="indexed", digest=digest)))


def test_first_trainers_data_is_shared_without_a_setting_and_after_a_restart() -> None:
    run = sail([1.0, 1.0, 1.0])
    run.world.payload = Trainers()
    run.go(0.001)["c"].kill()
    run.go(10).world.syncer.kill()
    run.world.syncer.start()
    run["c"].revive()
    run.go(30)
    assert [run[name].core.state.run.lease_items for name in "abc"] == [10, 10, 0]


def test_run_that_continues_another_leaves_out_the_rows_that_were_read() -> None:
    run = sail(run={"budget_tokens": 0, "budget_steps": ITEMS // 5, "done_before": 0.5})
    run.world.payload = Trainers()
    run.go(1.5).world.syncer.kill()
    run.world.syncer.start()
    book = book_of(run.go(1.0))
    assert book.first_new_block * book.block_size >= ITEMS // 2 and not book.returned
