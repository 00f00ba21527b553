"""Formats lists of names, durations and speeds, so that they look the same in every message.

These are only building blocks. Whole messages are in `explain.py` and `troubles.py`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

MOST_NAMES = 5
"""A sentence names at most this many sites."""
_CONTROL = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\ud800-\udfff]")
"""Matches escape sequences, control characters except tabs and line breaks, and surrogates."""


def printable(text: str) -> str:
    """Remove the codes with which text from another machine could control the terminal."""
    return _CONTROL.sub("", text)


def enumerated(names: Sequence[str]) -> str:
    """The first few names and how many more there are, as in "a, b, c, d, e and 2 more"."""
    more = f" and {len(names) - MOST_NAMES} more" if len(names) > MOST_NAMES else ""
    return ", ".join(names[:MOST_NAMES]) + more


def duration(seconds: float) -> str:
    """A duration in whole seconds or minutes, as in "90 s" or "12 min"."""
    return f"{seconds / 60:.0f} min" if seconds >= 100 else f"{seconds:.0f} s"


def shown_speed(mbit_s: float) -> str:
    """A link's speed with two significant digits, which is as exact as it is measured."""
    rounded = float(f"{mbit_s:.2g}")
    return f"{rounded:,g} Mbit/s"
