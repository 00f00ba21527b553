"""Counts and dictionaries with a size limit, for values that learners send to the syncer.

A faulty or malicious learner must not be able to overflow a count or fill the syncer's memory.
"""

from __future__ import annotations

from typing import TypeVar

_V = TypeVar("_V")

BEYOND_COUNT = 1 << 62
"""More tokens than anybody can train. Below this, weights stay finite."""
REMEMBERED = 4096
"""How many former sites or processes to remember."""


def capped_sum(count: int, tokens: int) -> int:
    """The sum, capped at `BEYOND_COUNT`. A lone learner may claim 2**53 tokens per round, and a
    count beyond 2**64 would crash the syncer.
    """
    return min(count + tokens, BEYOND_COUNT)


def remember(memory: dict[str, _V], key: str, value: _V) -> None:
    """Store a value, and evict the least recently stored key beyond `REMEMBERED` entries."""
    memory.pop(key, value)  # so that the key moves to the end
    memory[key] = value
    if len(memory) > REMEMBERED:
        del memory[next(iter(memory))]
