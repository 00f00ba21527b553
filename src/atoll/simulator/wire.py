"""Simulates transfers of fragments: how many bytes, how long they take, and the totals.

Each direction of a link transfers one body after the other, so fragments on a slow link delay each
other. Bytes count when they are sent, even if they arrive late or never. Control messages don't
count, because they are small and have their own connection.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from atoll.common.protocol.constants import KEPT_INCREMENTS
from atoll.simulator.network import Link
from atoll.tensors.pieces import FragmentLayout
from atoll.tensors.settings import Codec
from atoll.tensors.sizes import encoded_bytes
from atoll.tensors.tiles import bytes_of, tiles_of


@dataclass(frozen=True, slots=True)
class BodySizes:
    """Bytes of a pseudo-gradient, an increment, a full copy and version 0, by fragment."""

    up: tuple[int, ...] = ()
    down: tuple[int, ...] = ()
    full: tuple[int, ...] = ()
    initial: tuple[int, ...] = ()
    """Without these, version 0 is as large as any full copy."""

    def upload_bytes(self, fragment: int) -> int:
        """Bytes that a learner sends for one pseudo-gradient."""
        return self.up[fragment] if self.up else 0

    def news_bytes(
        self, fragment: int, base: int, version: int, sizes: Sequence[float] = ()
    ) -> int:
        """Bytes of an update from version `base` (-1: none) to `version`. As in `Download`, that
        is the increments in between, or else a full copy that a merger adds up. `sizes` has each
        increment's share of the usual bytes, if some have fewer bits.
        """
        if not self.down:
            return 0
        num_missing, full_bytes = version - base, self.full[fragment]
        if base < 0:
            return self.initial[fragment] if self.initial and version == 0 else full_bytes
        num_usual = sum(sizes[base:version]) if sizes else num_missing
        num_bytes = round(num_usual * self.down[fragment])
        are_cheaper = num_missing <= 2 or num_bytes <= full_bytes
        return num_bytes if num_usual <= KEPT_INCREMENTS and are_cheaper else full_bytes


def body_sizes(
    fragments: Sequence[FragmentLayout | int], up: Codec, down: Codec, initial: Codec = "fp32"
) -> BodySizes:
    """The sizes of these fragments' tiles. `initial` is the model's dtype.

    For a large fragment its number of values will do, because the tiles' headers and zeros hardly
    count there.
    """

    def sizes(codec: Codec) -> tuple[int, ...]:
        return tuple(
            encoded_bytes(codec, fragment)
            if isinstance(fragment, int)
            else bytes_of(tiles_of(fragment), codec)
            for fragment in fragments
        )

    return BodySizes(sizes(up), sizes(down), sizes("fp32"), sizes(initial))


@dataclass(slots=True)
class Lane:
    """One direction of a link. Its rate may change during the run."""

    bytes_s: float = 0.0
    num_bytes: int = 0
    free_at_s: float = 0.0

    def send(self, now_s: float, num_bytes: int) -> float:
        """Send a body after those before it. Returns when its last byte is sent."""
        begins_s = max(now_s, self.free_at_s)
        ends_s = begins_s + (num_bytes / self.bytes_s if self.bytes_s else 0.0)
        self.free_at_s = ends_s
        self.num_bytes += num_bytes
        return ends_s

    def carry(self, now_s: float, num_bytes: int, link: Link) -> tuple[float, float]:
        """Send a body over a link. Returns the seconds until it has arrived, and the speed that a
        driver measures for it, whose clock runs during `bulk_s` too.
        """
        took_s = self.send(now_s, num_bytes) - now_s + link.delay_s + link.bulk_s
        if not self.bytes_s or not num_bytes:
            return took_s, self.bytes_s
        return took_s, num_bytes / (num_bytes / self.bytes_s + link.bulk_s)
