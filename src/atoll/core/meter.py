"""Measures one direction of a link, in bytes per second while bytes move. It is told the time.

Several tiles travel at once, so each is charged its part of the time. If six tiles of 4 MB begin
together and the first ends after 2 s, it has had the link for a third of a second: 12 MB/s. That
gives a speed after a few tiles, long before a large fragment has arrived.

Tiles add up to *samples*. The speed is the median of the last three, because a single one may
include an outage or a frozen syncer, which say nothing about the link's speed.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.core.arithmetic import median

SAMPLE_S = 1.0
"""A sample ends after this much of the link's time, or when the link falls idle."""
NUM_SAMPLES = 3


@dataclass(slots=True)
class Meter:
    """Call `began` and `ended` for every transfer. Not thread-safe."""

    _num_moving: int = 0
    _now_s: float = 0.0
    _charged_s: float = 0.0
    """What a transfer would have been charged by now, had it been moving from the start."""
    _sample_bytes: int = 0
    _sample_s: float = 0.0
    _samples: list[float] = field(default_factory=list)

    @property
    def bytes_s(self) -> int:
        """The link's speed; 0 before the first sample."""
        return round(median(self._samples))

    def began(self, now_s: float) -> float:
        """A transfer begins. Returns a mark to pass to `ended`."""
        self._advance(now_s)
        self._num_moving += 1
        return self._charged_s

    def ended(self, now_s: float, mark: float, num_bytes: int) -> None:
        """A transfer has ended. If it failed, `num_bytes` is 0, and its time doesn't count."""
        self._advance(now_s)
        self._num_moving -= 1
        if num_bytes:
            self._sample_bytes += num_bytes
            self._sample_s += self._charged_s - mark
        is_complete = self._sample_s >= SAMPLE_S or not self._num_moving
        if is_complete and self._sample_s > 0:
            sample = max(1.0, self._sample_bytes / self._sample_s)
            self._samples = [*self._samples, sample][-NUM_SAMPLES:]
            self._sample_bytes, self._sample_s = 0, 0.0

    def _advance(self, now_s: float) -> None:
        if self._num_moving:
            self._charged_s += (now_s - self._now_s) / self._num_moving
        self._now_s = now_s
