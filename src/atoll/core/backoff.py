"""Exponential backoff for all retries: after each failure in a row, pause twice as long."""

from __future__ import annotations

LONGEST_PAUSE_S = 60.0


def next_pause_s(last_s: float, first_s: float, longest_s: float = LONGEST_PAUSE_S) -> float:
    """The pause after a failure. `last_s` is the previous pause, or 0 after a success."""
    return min(longest_s, 2 * last_s if last_s else first_s)
