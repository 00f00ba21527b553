"""The averaged difference, compared with its formula in float64."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from atoll.tensors import FragmentLayout
from atoll.tensors.codecs import decode, encode
from atoll.tensors.merge import Displacement, average
from atoll.tensors.settings import CODECS, Codec

MakeFragment = Callable[..., FragmentLayout]
BF16_TOLERANCE = 2**-8
"""The allowed error relative to the largest value: that of bf16, plus rounding in fp32."""


def run(
    fragment: FragmentLayout,
    vectors: list[Tensor],
    weights: list[float],
    *,
    codec: Codec = "fp32",
    scales: list[float] | None = None,
) -> Tensor:
    given = [
        Displacement(str(index), codec, encode(codec, vector), weight, scale)
        for index, (vector, weight, scale) in enumerate(
            zip(vectors, weights, scales or [1.0] * len(vectors), strict=True)
        )
    ]
    return average(fragment, torch.zeros(fragment.numel), given, "mean")


def reference(vectors: list[Tensor], weights: list[float]) -> Tensor:
    pairs = zip(weights, vectors, strict=True)
    return sum((w * v.double() for w, v in pairs), 0 * vectors[0].double()) / sum(weights)


def assert_close(found: Tensor, expected: Tensor) -> None:
    error = (found.double() - expected).abs().max()
    assert float(error) <= BF16_TOLERANCE * float(expected.abs().max()) + 1e-38


def randoms(num: int, numel: int, seed: int = 0) -> list[Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return [torch.randn(numel, generator=generator) * 10.0**-index for index in range(num)]


def test_scale_factor_shortens_a_contribution(fragment_of: MakeFragment) -> None:
    vectors, scales, weights = randoms(3, 300), [1.0, 0.5, 0.25], [1.0, 2.0, 3.0]
    scaled = [vector * scale for vector, scale in zip(vectors, scales, strict=True)]
    found = run(fragment_of(("matrix", 300)), vectors, weights, scales=scales)
    assert_close(found, reference(scaled, weights))


@settings(max_examples=40, deadline=None)
@given(
    numel=st.integers(1, 30_000),
    weights=st.lists(st.floats(1e-3, 1e12), min_size=1, max_size=4),
    seed=st.integers(0, 99),
)
def test_the_mean_is_weighted(
    fragment_of: MakeFragment, numel: int, weights: list[float], seed: int
) -> None:
    vectors = randoms(len(weights), numel, seed)
    assert_close(run(fragment_of(("matrix", numel)), vectors, weights), reference(vectors, weights))


@pytest.fixture
def large(fragment_of: MakeFragment) -> FragmentLayout:
    """A fragment with more than one chunk, and an incomplete last block."""
    return fragment_of(("matrix", 200_001), ("vector", 300), ("embedding", 79_999))


@pytest.fixture
def one_thread_after() -> Iterator[None]:
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


@pytest.mark.parametrize("codec", CODECS)
def test_agrees_with_the_reference_over_several_chunks(large: FragmentLayout, codec: Codec) -> None:
    vectors, weights = randoms(4, large.numel, seed=7), [1.0, 3.0, 2.0, 5.0]
    decoded = [decode(codec, encode(codec, vector), large.numel) for vector in vectors]
    assert_close(run(large, vectors, weights, codec=codec), reference(decoded, weights))


def test_threads_do_not_change_bits(large: FragmentLayout, one_thread_after: None) -> None:
    vectors, means = randoms(3, large.numel), []
    for num_threads in (1, 2, 3):
        torch.set_num_threads(num_threads)
        means.append(run(large, vectors, [1.0, 1.0, 2.0]))
    assert torch.equal(means[0], means[1]) and torch.equal(means[0], means[2])
