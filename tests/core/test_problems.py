"""Every problem has advice for every audience, and arrives unchanged at another process."""

from __future__ import annotations

import re
from dataclasses import fields
from typing import get_args

import pytest

from atoll.common.protocol.frames import decode, encode
from atoll.common.protocol.limits import LONGEST_PROBLEM
from atoll.core import problems
from atoll.core.explain import BY_HAND, PYTHON, UP, Audience, explain
from atoll.core.messages import News
from atoll.core.outcomes import Refused, outcome_of
from atoll.core.problems import Problem
from atoll.core.reasons import Reason

FACTS = {"str": "b", "int": 1200, "float": 2.5, "bool": True, "tuple[str, ...]": ("b", "c")}
EXAMPLES: list[Problem] = [
    kind(*(FACTS[str(each.type)] for each in fields(kind))) for kind in get_args(Problem)
]
each_problem = pytest.mark.parametrize("problem", EXAMPLES, ids=lambda each: type(each).__name__)


def sent(problem: Problem) -> News:
    news = News(1, 1, "a", "process", 0, "training", problem=problems.encode(problem))
    return decode(encode(news), News)


@each_problem
@pytest.mark.parametrize("audience", [UP, BY_HAND, PYTHON], ids=lambda each: each.started_by)
def test_every_audience_gets_a_message(problem: Problem, audience: Audience) -> None:
    assert explain(problem, audience)


@each_problem
def test_users_of_up_get_no_advice_for_runs_by_hand(problem: Problem) -> None:
    text = explain(problem, UP)
    assert {*re.findall(r"atoll (\w+)", text)} <= {"up", "down", "logs"}
    assert "restart the" not in text


@each_problem
def test_other_users_get_no_options_of_up(problem: Problem) -> None:
    for audience in (BY_HAND, PYTHON):
        assert not re.search("repeat|--new|--reinvite|--site|--allow", explain(problem, audience))


def test_advice_names_the_command_or_the_run_of_its_reader() -> None:
    problem = problems.SitesMissing(("box-2",), ("box-2 (since noon)",), can_remove=True)
    assert explain(problem, Audience("up", repeat="REPEAT")).endswith("REPEAT without box-2")
    assert explain(problem, Audience("run", run="reef")).endswith("atoll remove reef box-2")


@each_problem
def test_problem_survives_the_wire(problem: Problem) -> None:
    assert problems.decode(sent(problem).problem) == problem


def test_problem_that_is_too_long_is_left_out_of_a_message() -> None:
    assert sent(problems.SiteSuspended("x" * LONGEST_PROBLEM)).problem == ""


def test_refusal_keeps_its_facts_when_it_is_reworded_and_becomes_an_outcome() -> None:
    problem = problems.SameBatches("a", "b")
    reason = Reason.of("same_batches", problem).worded_for(UP)
    assert outcome_of(reason, failed=True) == Refused(
        explain(problem, UP), problems.encode(problem)
    )


@pytest.mark.parametrize(
    "encoded",
    [
        "",
        "3",
        '["FromTheFuture", {}]',
        '[["NoLength"], {}]',
        '["SameBatches", {"first": "a"}]',
        '["SameBatches", {"first": "a", "second": 2}]',
        '["SameBatches", []]',
        '["SyncerSilent", {"silent_s": NaN}]',
        '["SitesMissing", {"sites": [], "labels": [], "can_remove": true}]',
        pytest.param("[" * 100_000, id="deeply nested"),
    ],
)
def test_invalid_problem_is_ignored(encoded: str) -> None:
    assert problems.decode(encoded) is None


def test_facts_from_another_machine_control_neither_the_terminal_nor_a_shell() -> None:
    forged = problems.SitesMissing(("b;touch x",), ("\x1b]52;c;x",), can_remove=False)
    decoded = problems.decode(problems.encode(forged))
    assert decoded is not None
    text = explain(decoded, UP)
    assert "\x1b" not in text and " 'b;touch x'`" in text
