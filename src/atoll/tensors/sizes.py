"""How many bytes the codecs of `codecs.py` and a learner's buffers need.

It is a separate module so that `atoll plan` doesn't import torch.
"""

from __future__ import annotations

from collections.abc import Callable

from atoll.core.ids import Coding
from atoll.tensors.settings import CODECS, Codec

BLOCK_NUMEL: dict[Codec, int] = {"fp32": 1, "bf16": 1, "int8": 256, "int4": 128, "int2": 256}
CODE_BYTES: dict[Codec, int] = {"int8": 256, "int4": 64, "int2": 64}
"""Size of one block, without its scale."""
SCALE_BYTES = 4
MAX_ROOMS = 4
"""With this many buffers, a learner's jobs hardly ever wait for one."""
LITTLE_BYTES = 32 << 20
"""Nobody misses this much memory."""


def encoded_bytes(codec: Codec, numel: int) -> int:
    """The exact size of a payload of `numel` values."""
    match codec:
        case "fp32":
            return 4 * numel
        case "bf16":
            return 2 * numel
        case "int8" | "int4" | "int2":
            return num_blocks(codec, numel) * (SCALE_BYTES + CODE_BYTES[codec])
        case _:
            raise ValueError(f"unknown codec {codec!r}: use one of {', '.join(CODECS)}")


def coding_sizes(model_bytes: Callable[[Codec], int]) -> dict[Coding, float]:
    """`RunSettings.coding_sizes` for a run in int4, from its model's size in each codec."""
    return {"int2": model_bytes("int2") / model_bytes("int4")}


def num_blocks(codec: Codec, numel: int) -> int:
    """The number of blocks. The last one may be partial."""
    return -(-numel // BLOCK_NUMEL[codec])


def num_rooms(room_bytes: int, num_held: int) -> int:
    """How many buffers for a fragment a learner has on a device: as many as fit into a byte for
    each value that the device holds. Fragments aren't exactly equal, so it rounds up a little.
    """
    return min(MAX_ROOMS, max(1, int(max(num_held, LITTLE_BYTES) / max(1, room_bytes) + 0.05)))
