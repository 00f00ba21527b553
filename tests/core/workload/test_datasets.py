"""Which sites have the same data."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import replace

import pytest

from atoll.core.job import Data, Job
from atoll.core.plans import Dataset, Plan
from atoll.core.workload.datasets import identify
from atoll.core.workload.length import DataRule

REEFS = Data(num_rows=800, digest="3f1c", source="reefs")
AUGMENTED = replace(REEFS, digest="77e0", is_stable=False)
STREAM = Data(order="stream", source="reefs")


def admitted(*sites: Data, rule: DataRule = "auto", gone: Container[int] = ()) -> list[Dataset]:
    """The datasets of sites that join one after another. `gone` has the positions of some."""
    known: dict[str, Plan] = {}
    for number, data in enumerate(sites):
        expected = [name for name in known if int(name) not in gone]
        dataset = identify(data, known, rule, expected, new_id=f"new {number}")
        known[str(number)] = Plan(Job(data), dataset=dataset)
    return [plan.dataset for plan in known.values()]


@pytest.mark.parametrize(
    ("one", "other", "is_same", "is_declared_apart"),
    [
        (REEFS, replace(REEFS, source="elsewhere"), True, False),
        (REEFS, AUGMENTED, True, False),
        (AUGMENTED, replace(AUGMENTED, digest="0b1d"), True, False),
        (STREAM, STREAM, True, False),
        (REEFS, replace(REEFS, digest="90aa"), False, False),
        (AUGMENTED, replace(AUGMENTED, num_rows=799), False, False),
        (REEFS, replace(REEFS, digest="90aa", source="moors"), False, True),
        (STREAM, replace(STREAM, source="moors"), False, True),
    ],
)
def test_answer_is_the_same_whoever_comes_first(
    one: Data, other: Data, is_same: bool, is_declared_apart: bool
) -> None:
    for first, second in (admitted(one, other), admitted(other, one)):
        assert (first.id == second.id) == is_same
        assert (first.declared_as != second.declared_as) == is_declared_apart


def test_site_without_a_fingerprint_does_not_link_two_datasets() -> None:
    unknown, reefs, moors = admitted(AUGMENTED, REEFS, replace(REEFS, digest="90aa"))
    assert unknown.id == reefs.id != moors.id
    assert reefs.is_verified and not unknown.is_verified


def test_setting_same_overrules_fingerprints() -> None:
    assert len({*admitted(REEFS, replace(REEFS, num_rows=5), STREAM, rule="same")}) == 1


def test_own_data_is_only_the_same_with_matching_fingerprints() -> None:
    a, b, c, d = admitted(REEFS, REEFS, AUGMENTED, AUGMENTED, rule="own")
    assert a.id == b.id and len({b.id, c.id, d.id}) == 3


def test_replacement_inherits_own_data_without_a_fingerprint_once() -> None:
    a, b, c, d = admitted(STREAM, STREAM, STREAM, STREAM, rule="own", gone=[1])
    assert b.id == c.id and len({a.id, c.id, d.id}) == 3
