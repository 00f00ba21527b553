"""Sums, medians and averages that come out the same with every version of Python."""

from __future__ import annotations

from collections.abc import Iterable

SMOOTHING = 0.2


def total(counts: Iterable[int]) -> int:
    """The sum of integers. Floats need `math.fsum`: newer versions of Python round their `sum`
    differently, and a replay has to give the same bits.
    """
    return sum(counts)


def median(values: list[float]) -> float:
    """The lower median; 0 if there are no values."""
    return sorted(values)[(len(values) - 1) // 2] if values else 0.0


def smooth(old: float, new: float) -> float:
    """An exponential moving average that begins with its first value."""
    return new if old <= 0 else old + SMOOTHING * (new - old)
