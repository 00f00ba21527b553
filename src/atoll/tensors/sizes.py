"""The block sizes and constants of the codecs (`codecs.py`), and the size of encoded values.

It is a separate module so that `atoll plan` doesn't import torch.
"""

from __future__ import annotations

from collections.abc import Callable

from atoll.core.arithmetic import ceil_div
from atoll.core.ids import Coding
from atoll.tensors.settings import BITS, Codec

BLOCK_NUMEL: dict[Codec, int] = {"fp32": 1, "bf16": 1, "int8": 256, "int4": 128, "int2": 256}
CODE_BYTES: dict[Codec, int] = {"int8": 256, "int4": 64, "int2": 64}
"""The size of one block's codes, without its scale."""
SCALE_BYTES = 4
SMALLEST_SCALE = 2.0**-126
"""A smaller scale is set to zero, because some devices flush subnormal numbers to zero."""
INT2_SPACING = 0.85
"""The distance between int2's levels, as a share of a block's typical magnitude."""


def encoded_bytes(codec: Codec, numel: int) -> int:
    """The exact size of a payload of `numel` values."""
    if codec in CODE_BYTES:
        return num_blocks(codec, numel) * (SCALE_BYTES + CODE_BYTES[codec])
    return BITS[codec] // 8 * numel


def coding_sizes(model_bytes: Callable[[Codec], int]) -> dict[Coding, float]:
    """For a run in int4: the model's size in each smaller codec, relative to its size in int4. This
    becomes `RunSettings.coding_sizes`.
    """
    return {"int2": model_bytes("int2") / model_bytes("int4")}


def num_blocks(codec: Codec, numel: int) -> int:
    """The number of blocks. The last one may be partial."""
    return ceil_div(numel, BLOCK_NUMEL[codec])
