"""Codecs: exact sizes, limits for errors, and refused values."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from atoll.tensors.codecs import (
    LARGEST_CODE,
    decode,
    decode_range,
    encode,
    is_finite,
    split,
)
from atoll.tensors.settings import CODECS, Codec
from atoll.tensors.sizes import BLOCK_NUMEL, encoded_bytes

TINY = torch.finfo(torch.float32).tiny
LARGE = 2.0**126
any_value = st.floats(width=32, min_value=-LARGE, max_value=LARGE)
sizes = st.integers(0, 1300)


def flat_values(numel: int, seed: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    spread = torch.exp(torch.randn(numel, generator=generator) * 4)
    return torch.randn(numel, generator=generator) * spread * 1e-4


def block_maxima(codec: Codec, flat: Tensor) -> Tensor:
    block = BLOCK_NUMEL[codec]
    padded = torch.nn.functional.pad(flat.double(), (0, -flat.numel() % block)).view(-1, block)
    return padded.abs().amax(-1).repeat_interleave(block)[: flat.numel()]


def error_bound(codec: Codec, flat: Tensor) -> Tensor:
    """The largest error: half a step of the codec, plus rounding in float32."""
    if codec == "fp32":
        return torch.zeros_like(flat, dtype=torch.float64)
    if codec == "bf16":
        return flat.double().abs() * 2**-8 + 1e-40
    code = LARGEST_CODE[codec]
    return block_maxima(codec, flat) * (0.5 / code + 1e-6) + code * TINY


def assert_within_bound(codec: Codec, flat: Tensor) -> None:
    payload = encode(codec, flat)
    assert payload.dtype == torch.uint8
    assert payload.numel() == encoded_bytes(codec, flat.numel())
    decoded = decode(codec, payload, flat.numel())
    error = (decoded.double() - flat.double()).abs()
    if codec == "int2":  # it clips, so only a block as a whole is sure to get closer
        assert error.norm() <= flat.double().norm()
    else:
        assert bool((error <= error_bound(codec, flat)).all())
    assert is_finite(codec, payload, flat.numel())


@pytest.mark.parametrize("codec", CODECS)
@settings(max_examples=60, deadline=None)
@given(values=st.lists(any_value, max_size=300))
def test_round_trip_of_any_values(codec: Codec, values: list[float]) -> None:
    assert_within_bound(codec, torch.tensor(values, dtype=torch.float32))


@pytest.mark.parametrize("codec", CODECS)
@settings(max_examples=40, deadline=None)
@given(numel=sizes, seed=st.integers(0, 99))
def test_round_trip_of_any_size(codec: Codec, numel: int, seed: int) -> None:
    assert_within_bound(codec, flat_values(numel, seed))


@pytest.mark.slow
@pytest.mark.parametrize("codec", CODECS)
def test_round_trip_across_chunks(codec: Codec) -> None:
    assert_within_bound(codec, flat_values((1 << 19) + 77, seed=3))


@pytest.mark.slow
@pytest.mark.parametrize("codec", CODECS)
@settings(max_examples=40, deadline=None)
@given(numel=st.integers(1, 1300), data=st.data())
def test_part_decodes_to_the_same_values(codec: Codec, numel: int, data: st.DataObject) -> None:
    start = data.draw(st.integers(0, numel))
    stop = data.draw(st.integers(start, numel))
    payload = encode(codec, flat_values(numel, seed=5))
    part = decode_range(codec, split(codec, payload, numel), start, stop)
    assert torch.equal(part, decode(codec, payload, numel)[start:stop])


@pytest.mark.parametrize("codec", ["fp32", "bf16", "int8", "int4"])
def test_encoding_decoded_values_again_changes_nothing(codec: Codec) -> None:
    once = decode(codec, encode(codec, flat_values(1000, seed=1)), 1000)
    again = decode(codec, encode(codec, once), 1000)
    tolerance = 0.0 if codec in ("fp32", "bf16") else 3e-7
    assert torch.allclose(once, again, rtol=tolerance, atol=0)


@pytest.mark.parametrize(
    ("codec", "numel", "num_bytes"),
    [
        ("fp32", 10, 40),
        ("bf16", 10, 20),
        ("int8", 256, 260),
        ("int8", 257, 520),
        ("int4", 128, 68),
        ("int4", 1, 68),
        ("int4", 0, 0),
        ("int2", 256, 68),
    ],
)
def test_encoded_sizes(codec: Codec, numel: int, num_bytes: int) -> None:
    assert encoded_bytes(codec, numel) == num_bytes


def test_int4_bytes_are_as_documented() -> None:
    flat = torch.zeros(128)
    flat[0], flat[1], flat[64] = 7.0, -7.0, 2.0
    payload = encode("int4", flat)
    assert payload[:4].view(torch.float32).item() == 1.0
    assert payload[4].item() == 7 | 2 << 4
    assert payload[5].item() == (-7 & 15)


def test_int2_bytes_are_as_documented_and_zeros_stay() -> None:
    flat = torch.zeros(256)
    flat[0], flat[64:128] = 6.0, -3.0
    payload = encode("int2", flat)
    assert payload[:4].view(torch.float32).item() == pytest.approx(-3.0, rel=0.01)
    assert payload[4:6].tolist() == [0b0110, 0b0100]
    assert torch.equal(decode("int2", payload, 256) == 0, flat == 0)


@pytest.mark.slow
def test_what_int2_rounds_away_arrives_in_later_rounds() -> None:
    unsent, lost = torch.randn(1 << 15, generator=torch.Generator().manual_seed(0)), []
    for _ in range(12):
        unsent -= decode("int2", encode("int2", unsent), len(unsent))
        lost.append(float(unsent.square().mean()))
    assert lost[0] < 0.15 and lost[-1] < 0.01


def test_int8_bytes_are_as_documented() -> None:
    payload = encode("int8", torch.tensor([127.0, -127.0, 1.4]))
    assert payload[:4].view(torch.float32).item() == 1.0
    assert payload[4:8].view(torch.int8).tolist() == [127, -127, 1, 0]


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("bad", [float("nan"), float("inf"), float("-inf")])
def test_encode_refuses_nan_and_infinity(codec: Codec, bad: float) -> None:
    flat = flat_values(700, seed=2)
    flat[513] = bad
    with pytest.raises(ValueError, match="infinite, NaN"):
        encode(codec, flat)


def test_bf16_refuses_values_that_would_overflow() -> None:
    flat = torch.tensor([torch.finfo(torch.float32).max])
    with pytest.raises(ValueError, match="too large for bf16"):
        encode("bf16", flat)
    assert torch.equal(decode("fp32", encode("fp32", flat), 1), flat)


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("bad", [float("nan"), float("inf"), float("-inf")])
def test_forged_payload_is_refused(codec: Codec, bad: float) -> None:
    payload = encode(codec, flat_values(700, seed=2))
    first_number = split(codec, payload, 700)[0]
    first_number[1] = bad
    assert not is_finite(codec, payload, 700)


def test_scale_that_overflows_is_refused() -> None:
    payload = encode("int8", torch.ones(256))
    payload[:4].view(torch.float32)[0] = 3e38
    payload[4:].view(torch.int8)[0] = -128
    assert not is_finite("int8", payload, 256)


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("off_by", [-1, 1])
def test_wrong_length_is_refused(codec: Codec, off_by: int) -> None:
    payload = bytearray(encoded_bytes(codec, 100) + off_by)
    with pytest.raises(ValueError, match="bytes, not"):
        decode(codec, payload, 100)


@pytest.mark.parametrize("codec", CODECS)
def test_unaligned_buffer_can_be_decoded(codec: Codec) -> None:
    flat = flat_values(300, seed=4)
    payload = bytes(encode(codec, flat).tolist())
    expected = decode(codec, payload, 300)
    shifted = memoryview(bytearray(b"x" + payload))[1:]
    assert torch.equal(decode(codec, bytearray(payload), 300), expected)
    assert torch.equal(decode(codec, shifted, 300), expected)
    assert torch.equal(decode(codec, memoryview(payload), 300), expected)


@pytest.mark.parametrize("codec", CODECS)
def test_payload_shares_no_memory_with_the_values(codec: Codec) -> None:
    flat = flat_values(300, seed=4)
    payload = encode(codec, flat)
    before = payload.clone()
    flat.zero_()
    assert torch.equal(payload, before)


@pytest.mark.parametrize("codec", ["int8", "int4"])
def test_decoded_values_are_zero_or_normal(codec: Codec) -> None:
    flat = flat_values(2048, seed=6) * torch.logspace(-43, 3, 2048)
    magnitudes = decode(codec, encode(codec, flat), 2048).abs()
    assert bool(((magnitudes == 0) | (magnitudes >= TINY)).all())
    assert bool((magnitudes > 0).any())
