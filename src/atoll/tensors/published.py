"""The published versions of a fragment. Every copy of a version is bit-identical.

    published(v+1) = published(v) + decode(encode(Theta(v+1) - published(v)))

The multiplication (inside decode) and the addition are rounded separately, never fused. So every
device gets the same bytes, and the digest of each version proves it. What the codec loses remains
in Theta - published, and is part of the next increment.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass

import torch
from torch import Tensor

from atoll.tensors.codecs import decode, encode
from atoll.tensors.raw_bytes import byte_view
from atoll.tensors.settings import Codec
from atoll.tensors.sizes import encoded_bytes
from atoll.wire.protocol import KEPT_INCREMENTS, sends_increments


class DigestMismatchError(ValueError):
    """The local copy isn't what was published. It has to be downloaded in full."""


@dataclass(frozen=True, slots=True)
class Published:
    """A version of a fragment. Never write to it."""

    version: int
    values: Tensor
    digest: str


@dataclass(frozen=True, slots=True)
class Update:
    """A download that brings a reader up to `version`. If `form` is "full", it holds all values in
    fp32. If it is "increments", it holds one change for each version that the reader lacks.
    """

    version: int
    digest: str
    form: str
    body: tuple[memoryview, ...]


def digest_of(values: Tensor) -> str:
    """sha256 over the little-endian fp32 bytes, in hex."""
    assert values.dtype == torch.float32
    return hashlib.sha256(byte_view(values.detach().cpu().contiguous())).hexdigest()


def first_version(theta: Tensor) -> Published:
    """Version 0 is Theta_0 itself."""
    values = theta.clone()
    return Published(0, values, digest_of(values))


@torch.no_grad()
def next_version(
    published: Published, theta: Tensor, codec: Codec, num_exact: int = 0
) -> tuple[Published, Tensor]:
    """The next version and its increment. Raises ValueError if the increment isn't finite."""
    difference = theta - published.values
    increment = encode(codec, difference, num_exact)
    decoded = decode(codec, increment, len(theta), difference, num_exact)
    values = decoded.add_(published.values)
    return Published(published.version + 1, values, digest_of(values)), increment


def apply_update(
    base: Published | None, update: Update, codec: Codec, numel: int, num_exact: int = 0
) -> Published:
    """Apply an update to the version `base`, and return the new one.

    Raises DigestMismatchError if the result isn't what was published.
    """
    if update.form == "full":
        values = decode("fp32", update.body[0], numel)
    else:
        assert base is not None and base.version + len(update.body) == update.version
        if not update.body and update.digest == base.digest:
            return base
        values = base.values
        for increment in update.body:
            values = decode(codec, increment, numel, num_exact=num_exact).add_(values)
    if (found := digest_of(values)) != update.digest:
        raise DigestMismatchError(
            f"version {update.version} should have digest {update.digest[:12]}, not {found[:12]}"
        )
    return Published(update.version, values, update.digest)


class Chain:
    """The newest version of one fragment, and the last increments for readers with older ones."""

    def __init__(self, published: Published, increments: Iterable[Tensor] = ()) -> None:
        self.published = published
        self._increments: deque[Tensor] = deque(increments, KEPT_INCREMENTS)

    def append(self, published: Published, increment: Tensor) -> None:
        """Add the next version and the increment that produces it."""
        assert published.version == self.published.version + 1, "versions rise by one"
        self.published = published
        self._increments.append(increment)

    def update_from(self, base: int | None) -> Update:
        """The smallest update for a reader with version `base` (None if it has no version).

        Raises ValueError if the base was never published. Nothing is copied.
        """
        newest = self.published
        if base is not None:
            if not 0 <= base <= newest.version:
                raise ValueError(
                    f"version {base} was never published; the newest is {newest.version}: "
                    "drop the base and ask for a full copy"
                )
            num_missing, kept = newest.version - base, list(self._increments)
            num_bytes = sum(each.nbytes for each in kept[-num_missing:])
            full_bytes = encoded_bytes("fp32", newest.values.numel())
            if sends_increments(num_missing, len(kept), num_bytes, full_bytes):
                body = tuple(byte_view(each) for each in kept[len(kept) - num_missing :])
                return Update(newest.version, newest.digest, "increments", body)
        return Update(newest.version, newest.digest, "full", (byte_view(newest.values),))
