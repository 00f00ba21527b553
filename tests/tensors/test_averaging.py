"""The mean and the radial-directional average, compared with their formulas in float64."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from atoll.tensors import FragmentLayout, Layout, TensorSpec
from atoll.tensors.pieces import Kind
from atoll.tensors.settings import CODECS, Codec
from atoll.tensors.tiles import tiles_of
from averaged import averaged
from tiled import files_of, values_in

MakeFragment = Callable[..., FragmentLayout]
TOLERANCE = 1e-6
"""The allowed error relative to the largest value: rounding in fp32."""


def run(
    fragment: FragmentLayout,
    vectors: list[Tensor],
    weights: list[float],
    *,
    codec: Codec = "fp32",
    scales: list[float] | None = None,
) -> Tensor:
    shares = [w * s / sum(weights) for w, s in zip(weights, scales or [1.0] * 9, strict=False)]
    return averaged(fragment, "mean", vectors, shares, codec)


def reference(vectors: list[Tensor], weights: list[float]) -> Tensor:
    pairs = zip(weights, vectors, strict=True)
    return sum((w * v.double() for w, v in pairs), 0 * vectors[0].double()) / sum(weights)


def assert_close(found: Tensor, expected: Tensor) -> None:
    error = (found.double() - expected).abs().max()
    assert float(error) <= TOLERANCE * float(expected.abs().max()) + 1e-38


def randoms(num: int, numel: int, seed: int = 0) -> list[Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return [torch.randn(numel, generator=generator) * 10.0**-index for index in range(num)]


def test_scale_factor_shortens_a_pseudo_gradient(fragment_of: MakeFragment) -> None:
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
    tiles = tiles_of(large)
    decoded = [values_in(tiles, files_of(tiles, codec, vector)) for vector in vectors]
    assert_close(run(large, vectors, weights, codec=codec), reference(decoded, weights))


def test_threads_do_not_change_bits(large: FragmentLayout, one_thread_after: None) -> None:
    vectors, means = randoms(3, large.numel), []
    for num_threads in (1, 2, 3):
        torch.set_num_threads(num_threads)
        means.append(run(large, vectors, [1.0, 1.0, 2.0]))
    assert torch.equal(means[0], means[1]) and torch.equal(means[0], means[2])


def radial(vectors: list[Tensor], shares: list[float]) -> Tensor:
    """The paper's formula: the mean of the lengths, in the mean of the directions."""
    pairs = [(share, each.double()) for share, each in zip(shares, vectors, strict=True)]
    direction = torch.stack([share * each / each.norm() for share, each in pairs]).sum(0)
    return sum(share * each.norm() for share, each in pairs) * direction / direction.norm()


@pytest.mark.parametrize("tile_numel", [256, 1024, 1 << 22])
def test_rda_follows_the_paper_for_each_tensor_and_averages_embeddings(tile_numel: int) -> None:
    shapes: dict[Kind, tuple[int, ...]] = {
        "matrix": (40, 33),
        "vector": (700,),
        "embedding": (30, 20),
    }
    specs = [TensorSpec(kind, shape, kind) for kind, shape in shapes.items()]
    specs += [TensorSpec("few", (3, 4), "embedding"), TensorSpec("bias", (5,), "vector")]
    (fragment,) = Layout.from_specs(specs, 1).fragments
    vectors, shares = randoms(3, fragment.numel), [0.2, 0.3, 0.5]
    found = averaged(fragment, "rda", vectors, shares, tile_numel=tile_numel)
    for piece in fragment.pieces:
        formula = reference if piece.kind == "embedding" else radial
        part = slice(piece.offset, piece.stop)
        assert_close(found[part], formula([each[part] for each in vectors], shares))


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ([1, 0], [0, 1], [0.5**0.5] * 2),
        ([3, 4], [3, 4], [3, 4]),
        ([3, 4], [-6, -8], [0, 0]),
        ([3, 4], [0, 0], [1.5, 2]),
        ([0, 0], [0, 0], [0, 0]),
    ],
    ids=["orthogonal", "equal", "opposite", "one is zero", "both are zero"],
)
def test_rda_of_two_changes(
    fragment_of: MakeFragment, one: list[float], other: list[float], expected: list[float]
) -> None:
    vectors = [torch.tensor(each, dtype=torch.float32) for each in (one, other)]
    found = averaged(fragment_of(("matrix", 2)), "rda", vectors, [0.5, 0.5])
    assert found.tolist() == pytest.approx(expected)


def test_tiny_change_of_a_guest_cannot_turn_the_rda(fragment_of: MakeFragment) -> None:
    vectors = [torch.tensor([1.0, 0.0]), torch.tensor([0.0, 1e-6])]
    found = averaged(fragment_of(("matrix", 2)), "rda", vectors, [0.5, 0.5], guests=(1,))
    assert found.tolist() == pytest.approx([0.5, 0.5e-6])
