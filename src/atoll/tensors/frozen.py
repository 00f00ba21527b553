"""Tells whether two sites have the same frozen tensor, even if they have rounded it differently.

Frozen tensors aren't merged, so all sites must have loaded the same values. But a new GPU loads a
checkpoint in bf16, and an old GPU in fp16. Neither can compute the other's values, so a frozen
tensor's digest has three parts, `SHA256:PRECISION:SAMPLE`. Two digests are compared like this:

    the same precision      the hashes decide, so one changed value is noticed
    another precision       a sample of the values has to agree, within the error of rounding

The precision belongs to the values, not to the dtype: bf16 that was cast to fp32 still counts as
bf16.
"""

from __future__ import annotations

import base64
import math
import struct
from typing import NamedTuple

from atoll.tensors.pieces import QUANTIZED

SAMPLE_SIZE = 16
RELATIVE_ERROR = 2**-8 + 2**-10
"""Rounding to bf16 changes a value by up to 2^-8 of itself, and to fp16 by up to 2^-11."""
ABSOLUTE_ERROR = 2**-24
"""The smallest step of fp16, to which it rounds tiny values."""
_SAMPLE = struct.Struct(f"<{SAMPLE_SIZE}f")


class FrozenDigest(NamedTuple):
    """The parts of a frozen tensor's digest. A tensor that isn't floating-point only has a hash."""

    sha256: str
    precision: str | None = None
    """Which of bf16 and fp16 hold all values exactly, such as "bf16+fp16"; otherwise "fp32"."""
    sample: tuple[float, ...] = ()
    """`SAMPLE_SIZE` of the values, from positions that depend only on the tensor's shape."""

    def text(self) -> str:
        """The digest as a string, as it is stored in the layout."""
        if self.precision is None:
            return self.sha256
        sample = base64.b64encode(_SAMPLE.pack(*self.sample)).decode()
        return f"{self.sha256}:{self.precision}:{sample}"

    @classmethod
    def read(cls, text: str) -> FrozenDigest:
        """Parse the result of `text`. Any other string is taken to be a plain hash."""
        try:
            sha256, precision, sample = text.split(":")
            return cls(sha256, precision, _SAMPLE.unpack(base64.b64decode(sample)))
        except (ValueError, struct.error):
            return cls(text)


def is_same_tensor(one_text: str, other_text: str) -> bool:
    """Whether two digests describe the same tensor, apart from rounding or quantization."""
    one, other = FrozenDigest.read(one_text), FrozenDigest.read(other_text)
    if one.sha256 == other.sha256 or QUANTIZED in (one_text, other_text):
        return True
    if not (one.sample and other.sample) or one.precision == other.precision:
        return False
    return all(
        math.isclose(value, other_value, rel_tol=RELATIVE_ERROR, abs_tol=ABSOLUTE_ERROR)
        for value, other_value in zip(one.sample, other.sample, strict=True)
    )
