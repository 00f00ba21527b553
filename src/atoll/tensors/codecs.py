"""The codecs that compress flat fp32 values into the bytes that are sent and stored, and back.

The integer codecs quantize in blocks: each value is an integer *code* times its block's *scale*.

    fp32   4 bytes per value
    bf16   2 bytes per value, round to nearest even
    int8   fp32 scale per block of 256, then codes -127..127
    int4   fp32 scale per block of 128, then codes -7..7 in two's complement, two per byte: byte
           j of a block holds value j in its low half and value j + 64 in its high half
    int2   fp32 scale per block of 256, which may be negative, then codes -2..1, four per byte:
           byte j holds values j, j + 64, j + 128 and j + 192, from its low bits up

A partial last block is filled with zeros. All scales come first, then all codes, little-endian.
Scales are fp32, because changes of 1e-5 divided by 127 are too small for fp16. That costs 0.125 bit
per value, or 0.25 in int4.

`encode` refuses infinite and NaN values. `is_finite` finds them in received payloads. The size
depends only on the number of values (`encoded_bytes`). Decoding is a single float32 multiplication
whose result is never subnormal, so every device gets the same bits.
"""

from __future__ import annotations

from itertools import pairwise
from typing import assert_never

import numpy as np
import torch
from torch import Tensor

from atoll.core.arithmetic import ceil_div, round_up
from atoll.tensors.settings import BITS, Codec
from atoll.tensors.sizes import (
    BLOCK_NUMEL,
    CODE_BYTES,
    INT2_SPACING,
    SCALE_BYTES,
    SMALLEST_SCALE,
    encoded_bytes,
    num_blocks,
)

Payload = Tensor | bytes | bytearray | memoryview

LARGEST_CODE: dict[Codec, int] = {"int8": 127, "int4": 7, "int2": 1}
"""The largest positive code of each integer codec."""

CHUNK_NUMEL = 1 << 18
"""Work on this many values at a time, so that they stay in the cache."""


@torch.no_grad()
def encode(codec: Codec, flat: Tensor, out: Tensor | None = None) -> Tensor:
    """Encode flat fp32 values as uint8, into `out` or a new tensor on the same device.

    Raises ValueError if a value is infinite or NaN, or would be after encoding.
    """
    assert flat.dim() == 1 and flat.dtype == torch.float32
    if out is None:
        out = torch.empty(encoded_bytes(codec, len(flat)), dtype=torch.uint8, device=flat.device)
    arrays = split(codec, out, len(flat))
    for start, stop in chunk_bounds(len(flat)):
        encode_range(codec, flat[start:stop], arrays, start)
    if not is_finite(codec, out, len(flat)):
        raise ValueError(f"a value is infinite, NaN or too large for {codec}")
    return out


def encode_range(codec: Codec, values: Tensor, arrays: tuple[Tensor, ...], start: int) -> None:
    """Encode values into the `arrays` of a payload (see `split`), from position `start` on. `start`
    must be at the beginning of a block.
    """
    if codec in ("fp32", "bf16"):
        arrays[0][start : start + len(values)] = values
        return
    block = BLOCK_NUMEL[codec]
    scales, codes = arrays
    if len(values) % block:
        num_zeros = round_up(len(values), block) - len(values)
        values = torch.nn.functional.pad(values, (0, num_zeros))
    values = values.reshape(-1, block)
    if codec == "int2":
        scale, quantised = _four_levels(values)
    else:
        scale, quantised = _quantize_symmetric(values, LARGEST_CODE[codec])
    rows = slice(start // block, start // block + len(values))
    scales[rows], codes[rows] = scale, _packed_codes(codec, quantised.to(torch.int8))


def _quantize_symmetric(blocks: Tensor, largest_code: int) -> tuple[Tensor, Tensor]:
    """Quantize symmetrically: return scales and codes such that each block's largest absolute value
    gets `largest_code`.
    """
    scale = blocks.abs().amax(dim=-1) / largest_code
    scale[scale < SMALLEST_SCALE] = 0.0
    divisor = torch.where(scale == 0, torch.inf, scale)  # such a block gets codes of 0
    # No clamp is needed: |value / scale| exceeds the largest code only by a rounding error.
    return scale, blocks.div(divisor.unsqueeze(-1)).round_()


def _four_levels(blocks: Tensor) -> tuple[Tensor, Tensor]:
    """Scales (one per block) and codes for int2. `blocks` has one row per block.

    With a scale from the largest value, most others would round to 0. So the levels follow the
    typical magnitude, sum(v^2) / sum(|v|), and larger values are clipped. The code -2 goes to the
    side with the largest value. One level is 0, so a weight that nobody trains never changes.
    """
    # Sums of int8's codes are exact in any order, so every machine gets the same bits.
    int8_scale, int8_codes = _quantize_symmetric(blocks, LARGEST_CODE["int8"])
    typical = int8_codes.square().sum(-1).clamp_(min=1) / int8_codes.abs().sum(-1).clamp_(min=1)
    is_peak_positive = int8_codes.amax(-1) > -int8_codes.amin(-1)
    spacing = torch.where(is_peak_positive, -typical, typical) * INT2_SPACING
    codes = int8_codes.div(spacing.unsqueeze(-1)).round_().clamp_(-2, 1)
    # Use the least-squares scale. The rounding error, which is carried into later rounds, is then
    # always smaller than the block itself.
    fit = (codes * int8_codes).sum(-1) / codes.square().sum(-1).clamp_(min=1)
    scale = int8_scale * fit
    scale[scale.abs() < SMALLEST_SCALE] = 0.0
    return scale, codes


def _packed_codes(codec: Codec, codes: Tensor) -> Tensor:
    """Pack blocks of codes from one per int8 into the codec's number of bits.

    Each row is cut into 2 (int4) or 4 (int2) parts of 64 codes. The first part goes into the lowest
    bits of the 64 bytes, the second into the next bits, and so on.
    """
    if codec == "int8":
        return codes
    bits = BITS[codec]
    parts = (codes.view(torch.uint8) & (2**bits - 1)).chunk(8 // bits, dim=1)
    packed: Tensor = parts[0]
    for place, part in enumerate(parts[1:], 1):
        packed = packed | (part << (place * bits))
    return packed


def decode(codec: Codec, payload: Payload, numel: int) -> Tensor:
    """The flat fp32 values of a payload. They may be a view of an fp32 payload."""
    return decode_range(codec, split(codec, payload, numel), 0, numel)


def decode_range(
    codec: Codec, arrays: tuple[Tensor, ...], start: int, stop: int, factor: float = 1.0
) -> Tensor:
    """Values `start` to `stop` of a split payload, times `factor`. Decodes only the blocks that it
    needs. The result may be a view of an fp32 payload.
    """
    block_numel = BLOCK_NUMEL[codec]
    first_block = start // block_numel
    blocks = [part[first_block : ceil_div(stop, block_numel)] for part in arrays]
    if codec in ("fp32", "bf16"):
        return blocks[0].float() if factor == 1.0 else blocks[0].float() * factor
    scales, codes = blocks
    if factor != 1.0:
        scales = scales * factor
    values = unpacked_codes(codec, codes).to(torch.float32).mul_(scales.unsqueeze(-1))
    return values.reshape(-1)[start - first_block * block_numel : stop - first_block * block_numel]


def unpacked_codes(codec: Codec, codes: Tensor) -> Tensor:
    """Unpack blocks of codes into one int8 for each value."""
    if codec == "int8":
        return codes
    # Move each code to the top of its byte, and then down again, which keeps its sign.
    bits, signed = BITS[codec], codes.view(torch.int8)
    shifted_up = [signed << shift for shift in range(8 - bits, 0, -bits)]
    return torch.cat([*shifted_up, signed], -1) >> (8 - bits)


@torch.no_grad()
def is_finite(codec: Codec, payload: Payload, numel: int) -> bool:
    """Whether every value decodes to a finite number."""
    values_or_scales = split(codec, payload, numel)[0]
    if numel == 0:
        return True
    low, high = torch.aminmax(values_or_scales)  # both are NaN if any value is NaN
    # A scale is multiplied by a code, and a sender may use -128, -8 and -2. For floats this is 1.
    max_factor = LARGEST_CODE.get(codec, 0) + 1
    return bool(
        torch.isfinite(low.float() * max_factor) & torch.isfinite(high.float() * max_factor)
    )


def split(codec: Codec, payload: Payload, numel: int) -> tuple[Tensor, ...]:
    """Typed views into a payload: (values,) or (scales, codes by block).

    Raises ValueError if the length is wrong. Copies the payload only if it is read-only or
    misaligned.
    """
    expected = encoded_bytes(codec, numel)
    raw = as_uint8(payload)
    if raw.numel() != expected:
        raise ValueError(f"{numel} values in {codec} take {expected} bytes, not {raw.numel()}")
    match codec:
        case "fp32":
            return (raw.view(torch.float32),)
        case "bf16":
            return (raw.view(torch.bfloat16),)
        case "int8" | "int4" | "int2":
            blocks = num_blocks(codec, numel)
            scales = raw[: blocks * SCALE_BYTES].view(torch.float32)
            codes = raw[blocks * SCALE_BYTES :].view(blocks, CODE_BYTES[codec])
            return (scales, codes.view(torch.int8) if codec == "int8" else codes)
        case _ as never:
            assert_never(never)


def as_uint8(payload: Payload) -> Tensor:
    """Bytes as a tensor. They are copied only if they are read-only or misaligned."""
    if isinstance(payload, Tensor):
        raw = payload.reshape(-1).view(torch.uint8)
    else:
        view = memoryview(payload).cast("B")
        if len(view) == 0:
            return torch.empty(0, dtype=torch.uint8)
        array = np.frombuffer(view, np.uint8)  # unlike `bytearray`, it copies without the GIL
        raw = torch.from_numpy(array.copy() if view.readonly else array)
    is_aligned = raw.data_ptr() % 4 == 0 and raw.storage_offset() % 4 == 0
    return raw if is_aligned else raw.clone()


def chunk_bounds(numel: int) -> list[tuple[int, int]]:
    """Start and stop of chunks of `CHUNK_NUMEL` values."""
    return list(pairwise([*range(0, numel, CHUNK_NUMEL), numel]))
