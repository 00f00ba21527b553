"""Measures the speed of one direction of a link, counting only the time in which bytes move.

A learner's transfer code reports when each *tile* (a file of a few MB) begins and ends. The syncer
uses the resulting speed to choose how long a round lasts. The caller passes in the time.

Several tiles travel at once, so each is charged an equal share of the elapsed time. If six tiles of
4 MB begin together and the first ends after 12 s, that tile has had the link for 2 s: 2 MB/s. This
gives a speed after a few tiles, long before a large fragment has arrived.

Tiles are grouped into *measurements* of about a second. The speed is the median of the last three,
because a single measurement may include an outage or a frozen syncer, which say nothing about the
link's speed. A tile belongs to the measurement in which it began. Otherwise one stall of six tiles
would spoil six measurements.
"""

from __future__ import annotations

from dataclasses import dataclass

MEASUREMENT_S = 1.0
"""A measurement takes no new tiles after this much link time, or once the link falls idle."""
NUM_MEASUREMENTS = 3


@dataclass(slots=True)
class Measurement:
    """The bytes of a group of tiles, and the link time that those tiles were charged."""

    num_bytes: int = 0
    took_s: float = 0.0


@dataclass(frozen=True, slots=True)
class TileInFlight:
    """A tile being transferred: its measurement, and the meter's `_charged_s` when it began."""

    measurement: Measurement
    began_charged_s: float


class Meter:
    """Call `began` and `ended` for every tile, and read `bytes_s`. Not thread-safe."""

    def __init__(self) -> None:
        self.bytes_s = 0
        """The link's speed; 0 before the first measurement."""
        self._num_moving = 0
        self._now_s = 0.0
        self._charged_s = 0.0
        """What a tile would have been charged by now, had it been moving from the start."""
        self._current = Measurement()
        self._recent: list[Measurement] = []

    def began(self, now_s: float) -> TileInFlight:
        """A tile begins to move. Pass the result to `ended`."""
        self._advance(now_s)
        self._num_moving += 1
        return TileInFlight(self._current, self._charged_s)

    def ended(self, now_s: float, tile: TileInFlight, num_bytes: int) -> None:
        """A tile has arrived. If it failed, `num_bytes` is 0, and its time doesn't count."""
        self._advance(now_s)
        self._num_moving -= 1
        if num_bytes:
            tile.measurement.num_bytes += num_bytes
            tile.measurement.took_s += self._charged_s - tile.began_charged_s
        is_complete = self._current.took_s >= MEASUREMENT_S or not self._num_moving
        if is_complete and self._current.took_s > 0:
            self._recent = [*self._recent, self._current][-NUM_MEASUREMENTS:]
            self._current = Measurement()
        if self._recent:
            speeds = sorted(each.num_bytes / each.took_s for each in self._recent)
            self.bytes_s = max(1, round(speeds[len(speeds) // 2]))  # of two, the faster

    def _advance(self, now_s: float) -> None:
        """Divide the time since the last call among the tiles that are moving."""
        if self._num_moving:
            self._charged_s += (now_s - self._now_s) / self._num_moving
        self._now_s = now_s
