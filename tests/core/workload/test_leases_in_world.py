"""Leases in a whole simulated run: no item is lost, and a reserve outlasts an outage."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from atoll.core.job import Data, Job
from atoll.core.plans import Plan
from atoll.core.workload.leases import Lease, LeaseBook
from atoll.core.workload.reserves import MOST_LEASES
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
    assert all(node.step > 80 for node in run.world.learners.values())
    assert book_of(run).first_new_block > 10


ONE_EPOCH = DATA | {"dataset_items": 2400, "budget_tokens": 0, "budget_steps": 600}
"""At two sites, it takes 300 s."""


def share_trained(run: Run) -> float:
    run.until(lambda: run.world.syncer.core.state.outcome is not None, 2000.0)
    return sum(index in run.world.data.items for index in range(2400)) / 2400


@pytest.mark.parametrize(("outage_s", "num_steps"), [(60, range(58, 62)), (400, range(75, 115))])
def test_sites_train_half_of_the_rest_without_a_syncer_and_then_wait(
    outage_s: float, num_steps: range
) -> None:
    run = sail([1.0, 1.0], run=ONE_EPOCH)
    before = run.go(100.0)["a"].step
    run.world.syncer.kill()
    assert run.go(outage_s)["a"].step - before in num_steps
    run.world.syncer.start()
    assert share_trained(run) > 0.97


@pytest.mark.parametrize("trouble", ["kill", "evaluate"])
def test_reserve_that_its_site_will_not_read_goes_to_the_other(trouble: str) -> None:
    """Otherwise the other would begin a second epoch, and 17% would never be read."""
    run = sail([1.0, 1.0], run=ONE_EPOCH | {"max_away_s": 1000.0})
    site = run.go(100.0)["b"]
    site.kill() if trouble == "kill" else site.evaluate(450.0)
    assert share_trained(run) > 0.95


def test_sites_move_through_the_dataset_together() -> None:
    run = sail([1.0, 1.0], run=ONE_EPOCH)
    for _ in range(28):
        a, b = (run.go(5.0)[name].core.state.run.leases[0].first_sample for name in "ab")
        assert abs(a - b) < 0.1 * 2400


def test_syncer_that_has_forgotten_what_was_read_still_grants_leases() -> None:
    small = DATA | {"lease_items": SAMPLES_PER_STEP, "max_away_s": 1000.0}
    run = sail([1.0, 1.0], run=small, H=48, P=2)
    run.at_rest()
    run.go(34.0)
    assert len(leases_of(run)) > 20
    syncer = run.world.syncer
    syncer.snapshot = syncer.core.durable()
    for leases in syncer.snapshot.workload.leases.by_life.values():  # only grants are saved at once
        leases[:] = [Lease(each.number, each.first_block, is_saved=True) for each in leases]
    syncer.kill()
    run.world.syncer.start()
    run.go(15.0)
    steps = run["a"].step
    assert run.go(30.0)["a"].step >= steps + 28, "it has waited for a lease"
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


def test_reserve_has_a_limit_however_fast_the_steps_are() -> None:
    endless = DATA | {"lease_items": SAMPLES_PER_STEP, "budget_tokens": 0, "budget_steps": 10**9}
    run = sail([0.1], run=endless).go(12.0)
    assert 0.8 * MOST_LEASES < len(book_of(run).reserve_of(1)) <= MOST_LEASES
