"""Simulates transfers of fragments: their sizes, their durations, and the total traffic.

A *body* is the data of one transfer: a pseudo-gradient, a *full copy* of a fragment, or an
*increment* (the change from one version to the next).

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

ALWAYS_SENT_INCREMENTS = 2
"""The syncer sends up to this many increments as they are, even if a full copy were smaller."""


@dataclass(frozen=True, slots=True)
class BodySizes:
    """The size in bytes of each kind of body, by fragment. By default, all bodies are empty."""

    up: tuple[int, ...] = ()
    """The size of a pseudo-gradient."""
    down: tuple[int, ...] = ()
    """The size of an increment."""
    full: tuple[int, ...] = ()
    """The size of a full copy."""
    initial: tuple[int, ...] = ()
    """The size of version 0, the initial weights. If empty, it is the size of a full copy."""

    def upload_bytes(self, fragment: int) -> int:
        """Bytes that a learner sends for one pseudo-gradient."""
        return self.up[fragment] if self.up else 0

    def download_bytes(
        self, fragment: int, base: int, version: int, relative_sizes: Sequence[float] = ()
    ) -> int:
        """Bytes that a learner downloads to get from version `base` (-1: it has none) to `version`.

        Like a real learner, it downloads the increments in between, or a full copy if that is
        smaller or the increments are no longer kept. If some increments were encoded with fewer
        bits, `relative_sizes` holds each increment's size as a fraction of the usual size.
        """
        if not self.down:
            return 0
        full_bytes = self.full[fragment]
        if base < 0:
            return self.initial[fragment] if self.initial and version == 0 else full_bytes
        num_missing = version - base
        # Their size in usual increments, which is also the unit of how many the syncer keeps.
        total_size = sum(relative_sizes[base:version]) if relative_sizes else num_missing
        if total_size > KEPT_INCREMENTS:
            return full_bytes
        increments_bytes = round(total_size * self.down[fragment])
        if num_missing <= ALWAYS_SENT_INCREMENTS:
            return increments_bytes
        return min(increments_bytes, full_bytes)


def body_sizes(
    fragments: Sequence[FragmentLayout | int], up: Codec, down: Codec, initial: Codec = "fp32"
) -> BodySizes:
    """Compute the body sizes of these fragments for the given codecs.

    `initial` is the model's dtype. A fragment is given as its layout or just its number of values.
    The number is accurate enough for a large fragment, where headers and padding hardly count.
    """

    def sizes(codec: Codec) -> tuple[int, ...]:
        return tuple(
            encoded_bytes(codec, fragment)
            if isinstance(fragment, int)
            else bytes_of(tiles_of(fragment), codec)
            for fragment in fragments
        )

    return BodySizes(up=sizes(up), down=sizes(down), full=sizes("fp32"), initial=sizes(initial))


@dataclass(slots=True)
class Lane:
    """One direction of a link, which sends one body at a time."""

    bytes_s: float = 0.0
    """The bandwidth; 0 means no limit. It may change during the run."""
    num_bytes: int = 0
    """The total number of bytes sent."""
    free_at_s: float = 0.0
    """When the last queued body will have been sent."""

    def send(self, now_s: float, num_bytes: int) -> float:
        """Queue a body behind the earlier ones. Returns the time at which its last byte is sent."""
        begins_s = max(now_s, self.free_at_s)
        ends_s = begins_s + (num_bytes / self.bytes_s if self.bytes_s else 0.0)
        self.free_at_s = ends_s
        self.num_bytes += num_bytes
        return ends_s

    def carry(self, now_s: float, num_bytes: int, link: Link) -> tuple[float, float]:
        """Send a body over `link`. Returns the seconds until it arrives, and the measured speed.

        The measurement includes the fixed overhead `link.bulk_s`, as a real learner's would.
        """
        took_s = self.send(now_s, num_bytes) - now_s + link.delay_s + link.bulk_s
        if not self.bytes_s or not num_bytes:
            return took_s, self.bytes_s
        return took_s, num_bytes / (num_bytes / self.bytes_s + link.bulk_s)
