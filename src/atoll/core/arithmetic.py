"""Sums, medians and averages that come out the same with every version of Python."""

from __future__ import annotations

from collections.abc import Iterable

SMOOTHING = 0.2


def total(counts: Iterable[int]) -> int:
    """The sum of integers. Use `math.fsum` for floats: `sum` rounds them differently in newer
    Python versions, and a replay must be bit-identical.
    """
    return sum(counts)


def median(values: list[float]) -> float:
    """The lower median; 0 if there are no values."""
    return sorted(values)[(len(values) - 1) // 2] if values else 0.0


def smooth(old: float, new: float) -> float:
    """An exponential moving average, initialised with the first value."""
    return new if old <= 0 else old + SMOOTHING * (new - old)


def ceil_div(count: int, divisor: int) -> int:
    """The quotient, rounded up. Unlike `math.ceil`, it is exact for any size."""
    return -(-count // divisor)


def round_up(count: int, unit: int) -> int:
    """The next multiple of `unit`."""
    return ceil_div(count, unit) * unit
