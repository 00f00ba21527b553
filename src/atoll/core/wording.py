"""Formats lists of names, durations and speeds for messages."""

from __future__ import annotations

from collections.abc import Sequence

NAMED = 5
"""A sentence names at most this many sites."""


def enumerated(names: Sequence[str]) -> str:
    """The first few names, and how many more there are."""
    more = f" and {len(names) - NAMED} more" if len(names) > NAMED else ""
    return ", ".join(names[:NAMED]) + more


def duration(seconds: float) -> str:
    """A duration in whole seconds or minutes."""
    return f"{seconds / 60:.0f} min" if seconds >= 100 else f"{seconds:.0f} s"


def shown_speed(mbit_s: float) -> str:
    """A link's speed with two significant digits, which is as exact as it is measured."""
    rounded = float(f"{mbit_s:.2g}")
    return f"{rounded:,g} Mbit/s"
