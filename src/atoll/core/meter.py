"""Measures one direction of a link, in bytes per second while bytes move. It is told the time.

Several tiles travel at once, so each is charged its part of the time. If six tiles of 4 MB begin
together and the first ends after 12 s, it has had the link for 2 s: 2 MB/s. That gives a speed
after a few tiles, long before a large fragment has arrived.

Tiles add up to *samples*. The speed is the median of the last three, because a single one may
include an outage or a frozen syncer, which say nothing about the link's speed. A tile belongs to
the sample in which it began. Otherwise one stall of six tiles would spoil six samples.
"""

from __future__ import annotations

from dataclasses import dataclass

SAMPLE_S = 1.0
"""A sample takes no new tiles after this much of the link's time, or once the link falls idle."""
NUM_SAMPLES = 3


@dataclass(slots=True)
class LinkSample:
    """Some tiles' bytes, and the time that they were charged."""

    num_bytes: int = 0
    took_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Moving:
    """A tile under way: its sample, and the meter's `_charged_s` when it began."""

    sample: LinkSample
    charged_s: float


class Meter:
    """Call `began` and `ended` for every tile, one call at a time."""

    def __init__(self) -> None:
        self.bytes_s = 0
        """The link's speed; 0 before the first sample."""
        self._num_moving = 0
        self._now_s = 0.0
        self._charged_s = 0.0
        """What a tile would have been charged by now, had it been moving from the start."""
        self._open = LinkSample()
        self._samples: list[LinkSample] = []

    def began(self, now_s: float) -> Moving:
        """A tile begins to move. Pass the result to `ended`."""
        self._advance(now_s)
        self._num_moving += 1
        return Moving(self._open, self._charged_s)

    def ended(self, now_s: float, tile: Moving, num_bytes: int) -> None:
        """A tile has arrived. If it failed, `num_bytes` is 0, and its time doesn't count."""
        self._advance(now_s)
        self._num_moving -= 1
        if num_bytes:
            tile.sample.num_bytes += num_bytes
            tile.sample.took_s += self._charged_s - tile.charged_s
        is_complete = self._open.took_s >= SAMPLE_S or not self._num_moving
        if is_complete and self._open.took_s > 0:
            self._samples = [*self._samples, self._open][-NUM_SAMPLES:]
            self._open = LinkSample()
        if self._samples:
            speeds = sorted(sample.num_bytes / sample.took_s for sample in self._samples)
            self.bytes_s = max(1, round(speeds[len(speeds) // 2]))  # of two, the faster

    def _advance(self, now_s: float) -> None:
        if self._num_moving:
            self._charged_s += (now_s - self._now_s) / self._num_moving
        self._now_s = now_s
