"""Simulated runs with fixed seeds, and a test that they would find bugs.

`python tests/swarm.py --seeds 1000` looks for seeds that fail. Add them to `FAILED_ONCE`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest

from atoll.core.effects import InstallOrder, Merge
from atoll.core.events import Merged
from atoll.core.learner import install_rule, ledger
from atoll.core.method import intake, rounds, schedule
from atoll.core.reasons import Reason
from atoll.core.workload import share_weights
from atoll.simulator import syncer_node
from swarm import (
    FIRST_WITH_FEWER_BITS,
    FIRST_WITH_GUESTS,
    FIRST_WITH_SHARES,
    FIRST_WITH_SLOW_STEPS,
    FIRST_WITH_THIN_LINKS,
    run_seed,
)

FAILED_ONCE = (
    *(5, 9, 20, 57, 61, 62, 64, 80, 88, 94, 103, 140, 142, 144, 146, 152, 157, 158, 164, 210),
    *(252, 264, 1013, 6294, 8551, 2_000_885, 9_100_077, 9_100_188, 9_200_234),
    *(20_000_031, 20_001_539, 20_002_035, 200_001_021, 200_001_343, 512_270_701, 1_212_311_485),
    *(1_512_312_575, 1_601_012_383, 1_700_000_030, 1_701_020_179, 2_100_001_937),
)
WITH_SHARES = range(FIRST_WITH_SHARES, FIRST_WITH_SHARES + 12)
WITH_THIN_LINKS = range(FIRST_WITH_THIN_LINKS + 1, FIRST_WITH_THIN_LINKS + 24, 2)
WITH_GUESTS = range(FIRST_WITH_GUESTS, FIRST_WITH_GUESTS + 15)
WITH_FEWER_BITS = range(FIRST_WITH_FEWER_BITS + 1, FIRST_WITH_FEWER_BITS + 12, 2)
WITH_SLOW_STEPS = range(FIRST_WITH_SLOW_STEPS, FIRST_WITH_SLOW_STEPS + 10)
OTHERS = (*WITH_GUESTS, *WITH_SHARES, *WITH_THIN_LINKS, *WITH_FEWER_BITS, *WITH_SLOW_STEPS)


@pytest.mark.parametrize("seed", FAILED_ONCE)
@pytest.mark.slow
def test_seed_that_once_failed_works(seed: int) -> None:
    outcome = run_seed(seed)
    assert outcome.failure == "", f"to repeat it: python tests/swarm.py --first {seed} --seeds 1"
    assert outcome.merges > 0


@pytest.mark.parametrize("seed", OTHERS)
@pytest.mark.slow
def test_other_seeds_work(seed: int) -> None:
    outcome = run_seed(seed)
    assert outcome.failure == "", f"to repeat it: python tests/swarm.py --first {seed} --seeds 1"
    assert outcome.merges > 0


@pytest.mark.slow
def test_same_seed_gives_the_same_outcome() -> None:
    assert run_seed(64) == run_seed(64)
    assert run_seed(64) != replace(run_seed(65), seed=64)


@pytest.mark.slow
@pytest.mark.extended
def test_every_kind_of_fault_happens() -> None:
    kinds: dict[str, int] = {}
    for seed in range(2000, 2005):
        for kind, count in run_seed(seed, faults_s=240.0).faults.items():
            kinds[kind] = kinds.get(kind, 0) + count
    assert sorted(kinds) == [
        "cut_link",
        "disk_full",
        "freeze_learner",
        "garbage",
        "kill_learner",
        "kill_syncer",
        "leave",
        "stall_learner",
    ]


# ---------------------------------------------------------------- deliberate bugs


def found_by(num_seeds: int = 12) -> Iterator[str]:
    """The failures of a few seeds."""
    for seed in range(num_seeds):
        failure = run_seed(seed, faults_s=120.0).failure
        if failure:
            yield failure


def first_failure(num_seeds: int = 12) -> str:
    return next(found_by(num_seeds), "")


Plant = Callable[[pytest.MonkeyPatch], None]


def admit_everything(patch: pytest.MonkeyPatch) -> None:
    """Accept repeated work, old lives and stale bases."""
    patch.setattr(intake, "refusal", lambda *_: None)


def ledger_off_by_one(patch: pytest.MonkeyPatch) -> None:
    """Lose a token of every dropped interval."""
    drop = ledger.FragmentLedger._count_dropped

    def short(self: ledger.FragmentLedger, code: str, tokens: int) -> None:
        drop(self, code, max(0, tokens - 1))

    patch.setattr(ledger.FragmentLedger, "_count_dropped", short)


def publish_before_durable(patch: pytest.MonkeyPatch) -> None:
    """Report merges as durable before they are."""
    merge = syncer_node.SyncerNode._merge

    def hasty(self: syncer_node.SyncerNode, order: Merge) -> None:
        early = Merged(order.fragment, order.version, "early")
        self._after(0.0, lambda: self.tell(early))
        merge(self, order)

    patch.setattr(syncer_node.SyncerNode, "_merge", hasty)


def forget_the_log(patch: pytest.MonkeyPatch) -> None:
    """Ignore the log at a restart."""

    def start(self: syncer_node.SyncerNode) -> None:
        self.log = []
        begin(self)

    begin = syncer_node.SyncerNode.start
    patch.setattr(syncer_node.SyncerNode, "start", start)


def never_call_again(patch: pytest.MonkeyPatch) -> None:
    """Stop calling fragments after a while."""
    pick = schedule.Schedule.pick

    def tired(self: schedule.Schedule, quorum: int, blocked: list[bool]) -> int | None:
        return None if self.num_calls > 5 else pick(self, quorum, blocked)

    patch.setattr(schedule.Schedule, "pick", tired)


def forget_merged_work(patch: pytest.MonkeyPatch) -> None:
    """Don't subtract merged work from a learner's counters."""

    def order_for(holding: Any, *_: Any) -> Any:
        rule, code = ("set", "joined") if holding.base < 0 else ("keep", "carried")
        return InstallOrder(holding.number, holding.fetched, rule, 0, 0.0, Reason(code))

    patch.setattr(install_rule, "order_for", order_for)


def merge_below_k(patch: pytest.MonkeyPatch) -> None:
    """Merge rounds that should be abandoned."""
    patch.setattr(rounds, "ABANDONED", "nothing is given up")


@pytest.mark.parametrize(
    ("plant", "word"),
    [
        (admit_everything, "merged|counted once|overlaps"),
        (ledger_off_by_one, "ledger of fragment"),
        (publish_before_durable, "durable|two digests|went from"),
        (forget_the_log, "came back with|went from"),
        (never_call_again, "after the faults"),
        (forget_merged_work, "after the faults"),
        (merge_below_k, "was merged from "),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
@pytest.mark.slow
@pytest.mark.extended
def test_deliberate_bug_is_found(plant: Plant, word: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    failure = first_failure()
    assert failure, "no run has found the bug"
    assert any(each in failure for each in word.split("|")), failure


@pytest.mark.slow
def test_data_that_runs_ahead_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    weigh = share_weights.weigh

    def forgetful(*arguments: Any) -> Any:
        weighed = weigh(*arguments)
        return weighed._replace(leads=tuple((data, 0.0) for data, _ in weighed.leads))

    monkeypatch.setattr(share_weights, "weigh", forgetful)
    assert any("ran ahead" in run_seed(seed, faults_s=120.0).failure for seed in WITH_SHARES)
