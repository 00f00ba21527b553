"""The numba loops behind `fused.py`. Importing this module compiles them, or reads numba's cache.

`kernels.py` and `codecs.py` have the same arithmetic in readable torch code, and the results must
be bitwise identical. That is why every intermediate value is cast explicitly.

Each loop works on a *chunk* of `ALIGN` (256) values at a time, which stays in the CPU's L1 cache.
`at` and `start` are positions in values, not bytes. A file (an encoded tile) is passed as three
integers: its address, bits per value and number of values. That is because the number of files
varies from merge to merge. A model's values are passed like a file in bf16 or fp32.

A quantized file has an fp32 scale for each block, and then the packed integer codes. In int4, a
block has 128 values, and its byte j holds values j (low half) and j + 64. In int2, a block has 256
values, and its byte j holds values j, j + 64, j + 128 and j + 192. An int8 block has 256 values.

This module doesn't import torch, so that `precompile.py` can import it cheaply in a child process.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numba import carray, config, njit, types
from numba.extending import intrinsic

from atoll.tensors.sizes import INT2_SPACING, SMALLEST_SCALE
from atoll.tensors.tiles import ALIGN

if config.DISABLE_JIT:
    raise ImportError("NUMBA_DISABLE_JIT is set")

f32, i32, u32 = np.float32, np.int32, np.uint32
MIN_SCALE = f32(SMALLEST_SCALE)
"""A smaller scale is set to zero, because some devices flush subnormal numbers to zero."""
BF16_NAN = np.uint16(0x7FC0)
ADDRESS, NUM_BITS, NUMEL = 0, 1, 2
"""The indices in the array of three integers that describes a file."""
assert ALIGN == 256, "the loops below take two blocks of int4, or one of the other codecs"


@intrinsic
def _pointer(_: Any, address: Any) -> Any:
    """Turn an integer address into a pointer, which `carray` can view as an array."""

    def convert(context: Any, builder: Any, __: Any, arguments: Any) -> Any:
        return builder.inttoptr(arguments[0], context.get_value_type(types.voidptr))

    return types.voidptr(address), convert


_inline = njit(inline="always", error_model="numpy")


def _kernel(signature: str) -> Any:
    """A decorator that compiles a loop at once. In a signature, `::1` marks a contiguous axis."""
    return njit(signature, nogil=True, cache=True, error_model="numpy")


@_inline
def _from_bf16(half: Any) -> Any:
    """Convert the bits of a bf16 value to fp32."""
    return u32(u32(half) << u32(16)).view(f32)


@_inline
def _to_bf16(value: Any) -> Any:
    """The bits of the nearest bf16 value, with ties to even. A NaN only stays NaN if it came from
    bf16 or from arithmetic.
    """
    raw = f32(value).view(u32)
    # Add just under half of the last kept bit, and one more if that bit is odd. Then truncate.
    return np.uint16(u32(raw + u32(0x7FFF) + (u32(raw >> u32(16)) & u32(1))) >> u32(16))


@_inline
def _round_to_bf16(value: Any) -> Any:
    """Round to bf16, and return the result in fp32."""
    return _from_bf16(_to_bf16(value))


@_inline
def _blocks(file: Any, at: Any) -> Any:
    """The scales and the codes of the `ALIGN` values from `at` on."""
    address, bits, numel = file[ADDRESS], file[NUM_BITS], file[NUMEL]
    block_numel = 128 if bits == 4 else 256
    scales = carray(_pointer(address + at // block_numel * 4), ALIGN // block_numel, f32)
    codes_address = address + numel // block_numel * 4  # after all scales, of 4 bytes each
    chunk_bytes = 32 * bits  # ALIGN * bits / 8
    codes = carray(_pointer(codes_address + at * bits // 8), chunk_bytes, np.int8)
    return scales, codes


@_inline
def _two_bits(byte: Any, quarter: Any) -> Any:
    """Code 0 to 3 of a byte of int2. Shifting it to the top and down again keeps its sign."""
    return i32(i32(i32(byte) << i32(30 - 2 * quarter)) >> 30)


@_inline
def _add_chunk(total: Any, files: Any, factors: Any, at: Any) -> None:
    """Add the `ALIGN` values from `at` on of each file, times its factor."""
    for index in range(len(factors)):
        file, factor = files[index], factors[index]
        if file[NUM_BITS] == 4:
            scales, codes = _blocks(file, at)
            for block in range(2):
                scale = scales[block] * factor
                for j in range(64):
                    both = i32(codes[64 * block + j])
                    # Shifting up and down again keeps the sign of the low half.
                    low, high = f32(i32(i32(both << 28) >> 28)), f32(i32(both >> 4))
                    total[128 * block + j] += low * scale
                    total[128 * block + 64 + j] += high * scale
        elif file[NUM_BITS] == 2:
            scales, codes = _blocks(file, at)
            scale = scales[0] * factor
            for quarter in range(4):
                for j in range(64):
                    total[64 * quarter + j] += f32(_two_bits(codes[j], quarter)) * scale
        elif file[NUM_BITS] == 8:
            scales, codes = _blocks(file, at)
            scale = scales[0] * factor
            for j in range(ALIGN):
                total[j] += f32(codes[j]) * scale
        elif file[NUM_BITS] == 16:
            bf16_bits = carray(_pointer(file[ADDRESS] + 2 * at), ALIGN, np.uint16)
            for j in range(ALIGN):
                total[j] += _from_bf16(bf16_bits[j]) * factor
        else:
            values = carray(_pointer(file[ADDRESS] + 4 * at), ALIGN, f32)
            for j in range(ALIGN):
                total[j] += values[j] * factor


@_inline
def _quantise(values: Any, first: Any, numel: Any, largest_code: Any, codes: Any) -> Any:
    """Quantize a block into `codes`, replace its values with what they decode to, and return the
    block's scale.
    """
    # Find the largest absolute value. Without the sign bit, floats sort like their bit patterns,
    # and the compiler may vectorize a maximum of integers.
    max_bits = i32(0)
    for j in range(numel):
        max_bits = i32(max(max_bits, i32(f32(values[first + j]).view(i32) & 0x7FFFFFFF)))
    scale = i32(max_bits).view(f32) / f32(largest_code)
    scale = f32(0) if scale < MIN_SCALE else scale
    divisor = f32(np.inf) if scale == 0 else scale
    for j in range(numel):
        code = i32(np.rint(values[first + j] / divisor))
        codes[first + j], values[first + j] = code, f32(code) * scale
    return scale


@_inline
def _four_levels(values: Any, codes: Any) -> Any:
    """Like `_quantise`, for a block of int2, whose codes are -2 to 1. The scale's sign puts -2 on
    the side of the largest absolute value. `codecs._four_levels` gives the reasons.
    """
    int8_scale = _quantise(values, 0, ALIGN, 127, codes)
    # Quantize to int8 first, since sums of those codes are exact. Then choose four levels by the
    # typical magnitude, round to them, and fit the scale by least squares.
    squares, magnitudes, low, high = i32(0), i32(0), i32(0), i32(0)
    for j in range(ALIGN):
        squares, magnitudes = i32(squares + codes[j] * codes[j]), i32(magnitudes + abs(codes[j]))
        low, high = min(low, codes[j]), max(high, codes[j])
    typical = f32(squares) / f32(magnitudes) if magnitudes else f32(1)
    spacing = (-typical if high > -low else typical) * f32(INT2_SPACING)
    products, code_squares = i32(0), i32(0)
    for j in range(ALIGN):
        code = min(i32(1), max(i32(-2), i32(np.rint(f32(codes[j]) / spacing))))
        products, code_squares = i32(products + code * codes[j]), i32(code_squares + code * code)
        codes[j] = code
    scale = int8_scale * (f32(products) / (f32(code_squares) if code_squares else f32(1)))
    scale = f32(0) if abs(scale) < MIN_SCALE else scale
    for j in range(ALIGN):
        values[j] = f32(codes[j]) * scale
    return scale


@_inline
def _encode_chunk(values: Any, file: Any, at: Any, unpacked: Any) -> None:
    """Encode `ALIGN` values into a file at position `at`, and replace them with what they decode
    to. `unpacked` is scratch space for the unpacked codes.
    """
    if file[NUM_BITS] == 4:
        scales, codes = _blocks(file, at)
        for block in range(2):
            scales[block] = _quantise(values, 128 * block, 128, 7, unpacked)
            for j in range(64):
                low, high = unpacked[128 * block + j], unpacked[128 * block + 64 + j]
                codes[64 * block + j] = (low & 15) | (high << 4)
    elif file[NUM_BITS] == 2:
        scales, codes = _blocks(file, at)
        scales[0] = _four_levels(values, unpacked)
        for j in range(64):
            first, second, third = unpacked[j] & 3, unpacked[64 + j] & 3, unpacked[128 + j] & 3
            codes[j] = first | (second << 2) | (third << 4) | (unpacked[192 + j] << 6)
    elif file[NUM_BITS] == 8:
        scales, codes = _blocks(file, at)
        scales[0] = _quantise(values, 0, ALIGN, 127, unpacked)
        for j in range(ALIGN):
            codes[j] = unpacked[j]
    elif file[NUM_BITS] == 16:
        bf16_bits = carray(_pointer(file[ADDRESS] + 2 * at), ALIGN, np.uint16)
        for j in range(ALIGN):
            bf16_bits[j] = BF16_NAN if np.isnan(values[j]) else _to_bf16(values[j])
            values[j] = _from_bf16(bf16_bits[j])
    else:
        fp32_values = carray(_pointer(file[ADDRESS] + 4 * at), ALIGN, f32)
        for j in range(ALIGN):
            fp32_values[j] = values[j]


@_kernel("void(int64, int8[:, ::1], int32[::1])")
def code_squares(bits: int, codes: Any, out: Any) -> None:
    """For each block, write the sum of its squared codes to `out`. See `Kernels.code_squares`."""
    for block in range(len(out)):
        total = i32(0)
        if bits == 4:
            for j in range(64):
                both = i32(codes[block, j])
                low, high = i32(i32(both << 28) >> 28), i32(both >> 4)
                total = i32(total + i32(low * low) + i32(high * high))
        elif bits == 2:
            for quarter in range(4):
                for j in range(64):
                    code = _two_bits(codes[block, j], quarter)
                    total = i32(total + i32(code * code))
        else:
            for j in range(256):
                total = i32(total + i32(codes[block, j]) * i32(codes[block, j]))
        out[block] = total


@_kernel("void(float32[::1], int64[:, ::1], float32[::1], int64)")
def add(out: Any, files: Any, factors: Any, start: int) -> None:
    """Add each file's values from `start` on, times its factor, to `out`."""
    for first in range(0, len(out), ALIGN):
        total = carray(_pointer(out.ctypes.data + 4 * first), ALIGN, f32)
        _add_chunk(total, files, factors, start + first)


@_kernel("void(int64[::1], float32[::1], int64[::1], int64)")
def cut(model: Any, published: Any, out: Any, start: int) -> None:
    """Encode a learner's change, `model - published`, into the file `out` from `start` on.

    `published` has the merged weights that the learner started from. For a bf16 model they are
    rounded to bf16 first, so that a weight that wasn't trained has a change of exactly 0.
    """
    work, unpacked = np.empty(ALIGN, f32), np.empty(ALIGN, i32)
    for at in range(0, len(published), ALIGN):
        old = carray(_pointer(published.ctypes.data + 4 * at), ALIGN, f32)
        if model[NUM_BITS] == 16:
            bf16_bits = carray(_pointer(model[ADDRESS] + 2 * at), ALIGN, np.uint16)
            for j in range(ALIGN):
                work[j] = _round_to_bf16(_from_bf16(bf16_bits[j]) - _round_to_bf16(old[j]))
        else:
            fp32_values = carray(_pointer(model[ADDRESS] + 4 * at), ALIGN, f32)
            for j in range(ALIGN):
                work[j] = fp32_values[j] - old[j]
        _encode_chunk(work, out, start + at, unpacked)


@_kernel("void(int64[::1], float32[::1], int64[:, ::1], float32[::1], int64, float32[::1])")
def install(out: Any, base: Any, files: Any, factors: Any, start: int, published: Any) -> None:
    """Write `base` plus a weighted sum of files, minus `published`, to `out`, in bf16 or fp32.

    The files are read from `start` on. With an empty `published`, the result is the new weights.
    Otherwise it is their difference from the `published` ones.
    """
    work, old = np.empty(ALIGN, f32), np.zeros(ALIGN, f32)
    for at in range(0, len(base), ALIGN):
        base_chunk = carray(_pointer(base.ctypes.data + 4 * at), ALIGN, f32)
        if len(published):  # otherwise nothing is subtracted
            old = carray(_pointer(published.ctypes.data + 4 * at), ALIGN, f32)
        for j in range(ALIGN):
            work[j] = base_chunk[j]
        _add_chunk(work, files, factors, start + at)
        if out[NUM_BITS] == 16:
            bf16_bits = carray(_pointer(out[ADDRESS] + 2 * at), ALIGN, np.uint16)
            for j in range(ALIGN):
                bf16_bits[j] = _to_bf16(_round_to_bf16(work[j]) - _round_to_bf16(old[j]))
        else:
            fp32_values = carray(_pointer(out[ADDRESS] + 4 * at), ALIGN, f32)
            for j in range(ALIGN):
                fp32_values[j] = work[j] - old[j]


@_kernel("void(uint16[::1], int64[:, ::1], float32[::1], float32[::1], int64[::1], int64, int64)")
def step(
    momentum: Any, files: Any, factors: Any, rates: Any, out: Any, start: int, stop: int
) -> None:
    """Take the outer optimizer's step, and encode the increment into `out`.

    This is Nesterov momentum with coefficient mu. `momentum` has the bits of bf16 values: the
    change that has yet to reach the model. With D the weighted sum of the files:

        increment = encode(now * D + applied * momentum)
        momentum  = ever * D + momentum - decode(increment)

    `rates` has now = lr * (1 + mu), applied = 1 - mu, and ever = lr / (1 - mu).
    """
    now, applied, ever = rates[0], rates[1], rates[2]
    work, pending, unpacked = np.empty(ALIGN, f32), np.empty(ALIGN, f32), np.empty(ALIGN, i32)
    for at in range(start, stop, ALIGN):
        state = carray(_pointer(momentum.ctypes.data + 2 * at), ALIGN, np.uint16)
        work[:] = 0
        _add_chunk(work, files, factors, at)
        for j in range(ALIGN):
            old = _from_bf16(state[j])
            work[j], pending[j] = work[j] * now + old * applied, work[j] * ever + old
        _encode_chunk(work, out, at, unpacked)  # `work` now holds the decoded increment
        for j in range(ALIGN):
            state[j] = _to_bf16(pending[j] - work[j])
