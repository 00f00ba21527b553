"""Whole loops that would save no time, or lose a site's data, are stopped when they meet."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from atoll.core.job import Data, Job, RunRules, assign
from atoll.core.messages import LearnerReport
from atoll.core.placeholders import Placeholders
from atoll.core.plans import Plan, Remarks
from core.workload.test_length import Run

SINGLE_ROWS = Job(Data(1, 800, 800, "indexed", "reefs"), steps=800, ends_itself=True)
NO_LOADER = Job(ends_itself=True)


def refusals(one: Job, other: Job, rules: RunRules = RunRules(2), **run: Any) -> list[str]:  # noqa: B008
    """What the two sites are told."""
    found = Run(**run)
    for name, job in (("a", one), ("b", other)):
        plan = Plan(job, assign(job, rules), Remarks(advice="Write this"))
        found.tell(LearnerReport(name, "p", "l", 1, plan=plan))
    return [news.why for news in found.news.values() if news.refused]


def with_data(job: Job, **facts: Any) -> Job:
    return replace(job, data=replace(job.data, **facts))


@pytest.mark.parametrize("job", [SINGLE_ROWS, NO_LOADER])
def test_loops_that_save_no_time_are_stopped_with_the_words_to_add(job: Job) -> None:
    one, other = refusals(job, job)
    assert one == other and "no time would be saved" in one and ". Write this. " in one


def test_site_that_has_had_a_head_start_is_stopped_too() -> None:
    run = Run()
    run.join("a", NO_LOADER)
    run.train("a").join("b", NO_LOADER)
    assert run.news["a"].refused and run.news["b"].refused


@pytest.mark.parametrize(
    ("other", "rules", "run"),
    [
        (with_data(SINGLE_ROWS, digest="moors"), {}, {}),
        (SINGLE_ROWS, {}, {"data": "own"}),
        (SINGLE_ROWS, {}, {"allow_duplicate_work": True}),
        (SINGLE_ROWS, {"divide_batch": False}, {}),
        (SINGLE_ROWS, {"has_length": True}, {"budget_steps": 100}),
        (SINGLE_ROWS, {"placeholders": Placeholders(is_shortened=True)}, {}),
    ],
)
def test_these_go_on(other: Job, rules: dict[str, Any], run: dict[str, Any]) -> None:
    assert not refusals(SINGLE_ROWS, other, RunRules(2, **rules), **run)


@pytest.mark.parametrize(
    ("batch_size", "marks", "refusal"),
    [
        (8, Placeholders(), ""),
        (0, Placeholders(), "its stream yields finished batches"),
        (0, Placeholders(2, 1), ""),
        (0, Placeholders(is_shortened=True), ""),
        (0, Placeholders(is_shortened=True, shortens_data=True), "would make the run too short"),
    ],
)
def test_loop_over_a_stream_needs_slices_or_fewer_steps_or_data_of_its_own(
    batch_size: int, marks: Placeholders, refusal: str
) -> None:
    job = with_data(NO_LOADER, order="begun_stream", batch_size=batch_size)
    rules = RunRules(2, placeholders=marks)
    assert [refusal in text for text in refusals(job, job, rules)] == [True, True] * bool(refusal)
    assert not refusals(job, job, rules, data="own")


def test_reinforcement_learning_and_commands_that_name_other_data_go_on() -> None:
    rollouts = replace(NO_LOADER, training="reinforcement")
    assert not refusals(rollouts, rollouts)
    assert not refusals(with_data(NO_LOADER, source="a"), with_data(NO_LOADER, source="b"))


@pytest.mark.parametrize("run", [{}, {"data": "own"}, {"data": "non-iid"}, {"data": "iid"}])
def test_loops_of_different_lengths_only_go_on_with_data_of_one_kind(run: dict[str, str]) -> None:
    short = replace(with_data(SINGLE_ROWS, num_rows=200, digest="moors"), steps=200)
    said = refusals(SINGLE_ROWS, short, **run)  # type: ignore[arg-type]
    assert len(said) == (0 if run == {"data": "iid"} else 2)
    assert all("--steps 1000" in why for why in said)
