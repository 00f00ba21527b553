"""A status has an age, and its advice is only for what doesn't fix itself."""

from __future__ import annotations

from typing import Any

import pytest

from atoll.common.observe.account import Account
from atoll.core import problems
from atoll.core.troubles import MISSING, problem_at, sentence
from atoll.launcher.health import (
    best_checkpoint,
    format_time,
    with_restarts_noted,
    with_unknown_health,
)
from atoll.launcher.node.part import PartState
from atoll.launcher.node.state import BestCheckpoint, LastHeard, NodeState

RUNNING = PartState(
    "running", node=NodeState("running", heard=LastHeard(0.6, account=Account(9e8)))
)
RESTARTING = PartState("running", node=NodeState("restarting"))
HEALTHY: Any = {"health": {"state": "healthy", "progress": 0.2}, "account": {"at": 8e8}}


@pytest.mark.parametrize(
    ("states", "says", "asks_to_act"),
    [
        ({"b": RUNNING}, "If ssh://a is gone for good, leave it out and REPEAT", True),
        ({"b": RUNNING, "syncer": PartState("failed")}, "has stopped", True),
        ({"b": RUNNING, "syncer": RESTARTING}, "restarting", False),
    ],
)
def test_old_status_is_unknown_since_the_last_news_at_any_site(
    states: dict[str, PartState], says: str, asks_to_act: bool
) -> None:
    health = with_unknown_health(HEALTHY, states, "ssh://a", "REPEAT")["health"]
    assert (health["state"], health["progress"]) == ("unknown", 0.6)
    assert format_time(9e8) in health["why"] and says in health["why"]
    assert ("REPEAT" in health["why"]) == asks_to_act


@pytest.mark.parametrize(
    ("states", "asks_to_act"),
    [({"b": RESTARTING}, False), ({"b": PartState("failed")}, True), ({}, True)],
)
def test_nobody_is_told_to_act_while_a_site_is_started_again(
    states: dict[str, PartState], asks_to_act: bool
) -> None:
    why = sentence(MISSING, ["b"])
    health = {"why": why, "problems": [problems.encode(problem_at(MISSING, ["b"]))]}
    status: Any = {"health": health, "missing": ["b"], "troubles": {"b": why}}
    assert (
        "REPEAT" in with_restarts_noted(status, states, "REPEAT")["health"]["why"]
    ) == asks_to_act


def test_best_checkpoint_is_the_best_of_all_sites() -> None:
    bests = {
        "a": BestCheckpoint(0.5, "out/checkpoint-71"),
        "b": BestCheckpoint(0.4, "out/checkpoint-43"),
        "c": None,
    }
    states = {name: PartState("over", node=NodeState(best=best)) for name, best in bests.items()}
    assert best_checkpoint(states) == ("b", "out/checkpoint-43")
