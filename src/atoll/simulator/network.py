"""The simulated network: each island's link delays, loses, repeats and reorders messages.

This is for control messages. `wire.py` simulates the transfer of fragments.
"""

from __future__ import annotations

import random
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Link:
    """How an island reaches the syncer. Rates in bytes per second; 0 means no limit."""

    delay_s: float = 0.05
    jitter_s: float = 0.0
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    up_bytes_s: float = 0.0
    down_bytes_s: float = 0.0
    bulk_s: float = 0.0

    def delays(self, dice: random.Random) -> list[float]:
        """The delay of each copy of a control message that arrives: none if it is lost."""
        if self.loss and dice.random() < self.loss:
            return []
        delays = [self._one(dice)]
        if self.duplicate and dice.random() < self.duplicate:
            delays.append(self._one(dice) + self.delay_s)
        return delays

    def _one(self, dice: random.Random) -> float:
        delay_s = self.delay_s + self.jitter_s * dice.random()
        if self.reorder and dice.random() < self.reorder:
            delay_s += 4 * self.delay_s * dice.random()
        return delay_s


@dataclass(frozen=True, slots=True)
class SiteSpec:
    """One learner of a simulated run: its step time, its link, and when it has loaded and joins."""

    name: str
    step_s: float = 1.0
    step_jitter: float = 0.05
    link: Link = Link()
    joins_at_s: float = 0.0
    is_guest: bool = False
    weights: str = ""
    """A name for the weights that it loads. Without one, it always downloads version 0."""
    num_processes: int = 1
    """Several processes agree on everything a step later (`learner/distributed/together.py`)."""
    coding_s: float = 0.0
    """How long it needs to encode or decode a fragment."""
    pauses: tuple[tuple[int, float], ...] = ()
    """For evaluating and saving: after every so many steps, a pause of so many seconds."""
