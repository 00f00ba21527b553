"""Describes the sites of a simulated run (`SiteSpec`) and their links to the syncer (`Link`).

A link can delay, lose, duplicate and reorder control messages. `wire.py` simulates the transfer of
fragments over the same link.
"""

from __future__ import annotations

import random
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Link:
    """A site's connection to the syncer."""

    delay_s: float = 0.05
    """The one-way latency. Each control message gets a random extra delay of up to `jitter_s`."""
    jitter_s: float = 0.0
    loss: float = 0.0
    """The probability that a control message is lost."""
    duplicate: float = 0.0
    """The probability that a control message arrives twice."""
    reorder: float = 0.0
    """The probability that a control message is delayed further, so that later ones overtake it."""
    up_bytes_s: float = 0.0
    """The bandwidth from the site, in bytes per second; 0 means no limit."""
    down_bytes_s: float = 0.0
    """The bandwidth to the site, in bytes per second; 0 means no limit."""
    bulk_s: float = 0.0
    """A fixed overhead for each transfer of a fragment."""

    def delays(self, rng: random.Random) -> list[float]:
        """Draw the delays of a control message: none if it is lost, and two if it is duplicated."""
        if self.loss and rng.random() < self.loss:
            return []
        delays = [self._draw_delay_s(rng)]
        if self.duplicate and rng.random() < self.duplicate:
            delays.append(self._draw_delay_s(rng) + self.delay_s)
        return delays

    def _draw_delay_s(self, rng: random.Random) -> float:
        delay_s = self.delay_s + self.jitter_s * rng.random()
        if self.reorder and rng.random() < self.reorder:
            delay_s += 4 * self.delay_s * rng.random()
        return delay_s


@dataclass(frozen=True, slots=True)
class SiteSpec:
    """Describes a simulated site: its speed, its link, and when it joins. `LearnerNode` runs it."""

    name: str
    step_s: float = 1.0
    step_jitter: float = 0.05
    """Each step's duration varies randomly by up to this fraction of `step_s`."""
    link: Link = Link()
    joins_at_s: float = 0.0
    is_guest: bool = False
    weights: str = ""
    """A label for the pretrained weights that the site loads; equal labels mean equal weights. If
    it is empty, the site always downloads version 0 from the syncer."""
    num_processes: int = 1
    """A site with several processes acts on every decision one step later, because its processes
    have to agree first (`learner/distributed/together.py`)."""
    coding_s: float = 0.0
    """How long the site needs to encode or decode a fragment."""
    pauses: tuple[tuple[int, float], ...] = ()
    """Pauses for evaluating and saving: (100, 180) is a pause of 180 s after every 100 steps."""
