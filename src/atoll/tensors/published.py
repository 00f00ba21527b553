"""A reader's copy of a published version of a fragment. Every copy has the same bits.

    published(v + 1) = published(v) + decode(increment)

The multiplication (inside decode) and the addition are rounded separately, never fused, so every
device gets the same result. `run_log/values.py` reads versions, and checks them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from torch import Tensor


@dataclass(frozen=True, slots=True)
class Published:
    """A version of a fragment, as flat fp32 values. Never write to it."""

    version: int
    values: Tensor
    digest: str
    checksums: Mapping[int, int] = field(default_factory=dict)
    """The checksum of the values in this and earlier versions of this copy."""
