"""Protocol settings: invalid and unknown ones are refused with the fix."""

from __future__ import annotations

import itertools
from dataclasses import fields
from typing import Any

import pytest

from atoll.core.setting_keys import refuse_unknown, unknown_key
from atoll.core.settings import ProtocolSettings, RunSettings, SettingsError


def test_default_settings() -> None:
    s = ProtocolSettings()
    assert (s.P, s.H, s.K, s.max_staleness, s.min_token_share) == (8, 24, 1, 2, 0.5)
    assert (s.age_limit_steps(0), s.tau_limit_steps(0), s.on_quorum_loss) == (48, 12, "wait")


def test_k_can_be_a_number_or_all() -> None:
    assert ProtocolSettings(M=5, K=2).quorum == 2
    assert ProtocolSettings(M=5, K="all").quorum == 5


def test_first_calls_are_spread_and_need_at_least_a_step() -> None:
    s = ProtocolSettings(P=4, H=24)
    assert [s.first_offset_steps(p) for p in range(4)] == [24, 6, 12, 18]


@pytest.mark.parametrize(
    ("settings", "num_steps", "rounds"),
    [
        (ProtocolSettings(H=24), 720, 30),
        (ProtocolSettings(H=24), 721, 31),
        (ProtocolSettings(H=24), 0, 0),
        (ProtocolSettings(P=2, H=4, first_H=2, growing_rounds=4), 8, 4),
        (ProtocolSettings(P=2, H=4, first_H=2, growing_rounds=4), 10, 4),
        (ProtocolSettings(P=2, H=4, first_H=2, growing_rounds=4), 11, 5),
    ],
)
def test_rounds_are_closer_together_while_h_grows(
    settings: ProtocolSettings, num_steps: int, rounds: int
) -> None:
    assert settings.rounds_within(num_steps) == rounds


@pytest.mark.parametrize(
    ("key", "near"),
    [("guest_shar", "guest_share"), ("FIRST_H", "first_H"), ("h", "H")],
)
def test_unknown_key_is_refused_with_a_similar_one(key: str, near: str) -> None:
    with pytest.raises(SettingsError, match=f"'{key}': did you mean '{near}'"):
        refuse_unknown(ProtocolSettings, {key: 1})


def test_unknown_key_without_a_similar_one_lists_all_keys() -> None:
    assert "valid keys: M, P, H" in unknown_key("zzzzz", ("M", "P", "H"))


@pytest.mark.parametrize(
    ("values", "word"),
    [
        ({"M": 0}, "M = 0"),
        ({"P": 2.5}, "P = 2.5"),
        ({"H": True}, "H = True"),
        ({"P": 25}, "set P to at most 24"),
        ({"K": 4}, "set K to at most 3"),
        ({"K": "some"}, "or 'all'"),
        ({"K": 0}, "K = 0"),
        ({"tau": 24}, "set H to at least 25"),
        ({"tau": 0}, "or 'auto'"),
        ({"on_quorum_loss": "stop"}, "'wait', 'degrade'"),
        ({"first_H": 25}, "at most 24"),
        ({"P": 24, "first_H": 11}, "first_H to at least 16, or P to at most 16"),
        ({"first_H": "h"}, "'H'"),
        ({"first_H": 16, "tau": 16}, "first_H = 16"),
        ({"growing_rounds": 0}, "growing_rounds"),
    ],
    ids=str,
)
def test_invalid_settings_are_refused_with_the_fix(values: dict[str, Any], word: str) -> None:
    with pytest.raises(SettingsError) as caught:
        ProtocolSettings(**values)
    assert word in str(caught.value)


def test_too_large_a_budget_is_refused() -> None:
    assert RunSettings("run", "layout", budget_tokens=10**15).budget == 10**15
    with pytest.raises(SettingsError, match="end the run with `atoll down`"):
        RunSettings("run", "layout", budget_tokens=10**15 + 1)


def test_diloco_is_a_matter_of_settings() -> None:
    diloco = ProtocolSettings(M=8, P=1, H=50, K="all", tau=1)
    local_step_1 = ProtocolSettings(M=8, P=1, H=1, K="all", tau=1)
    assert (diloco.quorum, local_step_1.H) == (8, 1)


def test_every_setting_has_a_docstring() -> None:
    import ast
    import inspect

    from atoll.core import settings

    tree = ast.parse(inspect.getsource(settings))
    (body,) = [
        n.body for n in tree.body if isinstance(n, ast.ClassDef) and n.name == "ProtocolSettings"
    ]
    named = [
        first.target.id
        for first, second in itertools.pairwise(body)
        if isinstance(first, ast.AnnAssign)
        and isinstance(first.target, ast.Name)
        and isinstance(second, ast.Expr)
    ]
    assert named == [each.name for each in fields(ProtocolSettings)]
