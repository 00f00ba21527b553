"""From a job to its assignment, and from that to the words on the screen."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.core.job import PLACEHOLDER_RULES, BatchRule, Data, Job, RunRules, assign
from atoll.core.messages import RunProgress
from atoll.core.plans import Plan, Remarks
from atoll.core.scaling import Scaling
from atoll.core.workload.changes import WHY_WHOLE, SiteChanges, lines_of

SHUFFLED = Data(8, 100, 800, "indexed", "reefs")


@given(st.integers(1, 64), st.integers(1, 12), st.integers(1, 8), st.integers(1, 1000))
def test_assignment_has_the_rows_of_the_job(
    accumulation: int, num_sites: int, replicas: int, steps: int
) -> None:
    found = assign(Job(SHUFFLED, accumulation, steps, replicas=replicas), RunRules(num_sites))
    assert found.steps * found.step_size == steps * accumulation * replicas * 8
    assert found.division <= num_sites and found.division * found.accumulation == accumulation


def test_divided_steps_count_for_less_also_without_a_batch_size() -> None:
    job = Job(accumulation=4, steps=100)
    assert [assign(job, RunRules(sites)).step_size for sites in (1, 2)] == [4, 2]


def test_epochs_are_counted_in_the_sites_own_steps() -> None:
    job = Job(replace(SHUFFLED, num_batches=10), accumulation=8, epochs=3)
    assert (job.total_steps, assign(job, RunRules(4)).steps) == (6, 15)


@pytest.mark.parametrize(
    ("facts", "rules", "batch", "reading"),
    [
        ({}, {}, "divided", "leased"),
        ({}, {"has_length": True}, "divided", "leased"),
        ({}, {"num_sites": 1}, "alone", "leased"),
        ({}, {"divide_batch": False}, "turned_off", "leased"),
        ({"accumulation": 3}, {}, "no_divisor", "leased"),
        ({"is_offloaded": True}, {}, "offloaded", "leased"),
        ({"has_fixed_accumulation": True}, {}, "fixed", "leased"),
        ({"training": "reinforcement", "data": Data(8)}, {}, "reinforcement", "own"),
        ({"data": Data(8, order="stream")}, {}, "divided", "interleaved"),
        ({"ends_itself": True}, {}, "sliced", "sliced"),
        ({"ends_itself": True}, {"has_length": True}, "own_length", "leased"),
        ({"ends_itself": True}, {"is_guest": True}, "guest", "own"),
        ({"ends_itself": True, "least_rows": 8}, {}, "too_small", "own"),
        ({"ends_itself": True, "data": Data(8, order="stream")}, {}, "no_loader", "interleaved"),
    ],
)
def test_rules(facts: dict[str, Any], rules: dict[str, Any], batch: str, reading: str) -> None:
    job = replace(Job(SHUFFLED, accumulation=4, steps=10), **facts)
    found = assign(job, replace(RunRules(2), **rules))
    assert (found.batch, found.reading) == (batch, reading)
    assert found.division == (2 if batch == "divided" else 1)
    plan = Plan(job, found)
    assert Plan.from_record(plan.to_record()) == plan


def test_every_reason_for_a_whole_batch_has_words() -> None:
    assert {*get_args(BatchRule)} - WHY_WHOLE.keys() == {"divided", "alone", *PLACEHOLDER_RULES}


@pytest.mark.parametrize(
    ("ceiling", "said"),
    [
        (1.0, "config's: the peak is 0.2 instead of 0.1"),
        (0.15, "but capped for stability: the peak is 0.15 instead of 0.1"),
        (0.05, "peak of 0.1 is too high to raise"),
    ],
)
def test_changes_give_the_rate_as_it_is_applied_and_name_sites_that_differ(
    ceiling: float, said: str
) -> None:
    plan = Plan.of(Job(steps=100, learning_rate=0.1))
    run = RunProgress(budget=100, in_steps=True, step_share=0.01, scaling=Scaling(2))
    sites = {
        name: SiteChanges(replace(plan, remarks=Remarks("", files, "", ceiling)), run, 2)
        for name, files in (("a", ""), ("b", "it writes elsewhere"))
    }
    lines = lines_of(sites)
    subjects = [line.split()[0] for line in lines]
    assert subjects == ["steps", "lr", "data", "model", "start", "job", "files"]
    assert "about 50 per site" in lines[0] and said in lines[1] and "b: it writes" in lines[6]
    assert "the model as pretrained" in lines[4] and "--start new" in lines[4]
    assert 'training = "supervised"' in lines[5] and "[job]" in lines[5]
