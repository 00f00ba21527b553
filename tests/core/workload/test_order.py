"""The order of the data: every item exactly once, and the same on every machine."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from atoll.core.workload.order import EpochOrder, permuted


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(size=st.integers(1, 600), seed=st.integers(0, 2**63 - 1))
def test_permutation_is_a_bijection(size: int, seed: int) -> None:
    assert sorted(permuted(index, size, seed) for index in range(size)) == list(range(size))


@settings(max_examples=60, deadline=None)
@given(size=st.integers(10**9, 10**12), data=st.data())
def test_huge_permutation_needs_no_memory(size: int, data: st.DataObject) -> None:
    places = data.draw(st.lists(st.integers(0, size - 1), unique=True, max_size=20))
    items = [permuted(place, size, 7) for place in places]
    assert all(0 <= item < size for item in items)
    assert len(set(items)) == len(items)


def test_order_never_changes_between_releases() -> None:
    """If this changes, so does the order of the data in resumed runs."""
    assert [permuted(index, 10, 1) for index in range(10)] == GOLDEN_ORDER


def test_seeds_give_different_orders() -> None:
    orders = {tuple(permuted(index, 64, seed) for index in range(64)) for seed in range(50)}
    assert len(orders) == 50


def test_every_item_is_equally_likely_in_first_place() -> None:
    counts = [0] * 10
    for seed in range(5000):
        counts[permuted(0, 10, seed)] += 1
    chi_squared = sum((count - 500) ** 2 / 500 for count in counts)
    assert chi_squared < 27.9  # 9 degrees of freedom, one in a thousand


def test_neighbours_are_separated() -> None:
    items = [permuted(index, 10_000, 3) for index in range(1000)]
    near = sum(abs(a - b) < 100 for a, b in itertools.pairwise(items))
    assert near < 50  # 2 % by chance


def test_each_epoch_has_every_item_once_in_a_new_order() -> None:
    order = EpochOrder(50, seed=0)
    first = [order.at(position) for position in range(50)]
    second = [order.at(position) for position in range(50, 100)]
    assert sorted(first) == sorted(second) == list(range(50))
    assert first != second


GOLDEN_ORDER = [0, 7, 3, 2, 1, 6, 5, 9, 4, 8]
