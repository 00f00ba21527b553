"""Small arithmetic helpers whose results are the same in every version of Python.

The cores use these so that replaying a recorded run gives bit-identical decisions.
"""

from __future__ import annotations

from collections.abc import Iterable

SMOOTHING = 0.2
"""The weight of the newest value in `smooth`."""


def total(counts: Iterable[int]) -> int:
    """The sum of integers. Use `math.fsum` for floats: `sum` rounds them differently in newer
    Python versions, and a replay must be bit-identical.
    """
    return sum(counts)


def median(values: list[float]) -> float:
    """The lower median; 0 if there are no values."""
    return sorted(values)[(len(values) - 1) // 2] if values else 0.0


def smooth(old: float, new: float) -> float:
    """Update an exponential moving average. An `old` of 0 means that `new` is the first value."""
    return new if old <= 0 else old + SMOOTHING * (new - old)


def ceil_div(count: int, divisor: int) -> int:
    """The quotient, rounded up. Unlike `math.ceil`, it is exact for any size."""
    return -(-count // divisor)


def round_up(count: int, unit: int) -> int:
    """The smallest multiple of `unit` that is at least `count`."""
    return ceil_div(count, unit) * unit
