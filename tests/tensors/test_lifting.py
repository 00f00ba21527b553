"""The rule `lifted`, which makes singular values about equal."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from atoll.tensors import FragmentLayout, FragmentPiece, Layout, TensorSpec
from atoll.tensors.lifting import lifted
from atoll.tensors.merge import MergeError
from averaged import averaged

MakeFragment = Callable[..., FragmentLayout]


def displacement(num_rows: int, num_columns: int, seed: int = 0) -> Tensor:
    """A realistic difference: a few directions are much stronger than the others."""
    generator = torch.Generator().manual_seed(seed)
    noise = torch.randn(num_rows, num_columns, generator=generator)
    left = torch.randn(num_rows, 4, generator=generator)
    right = torch.randn(4, num_columns, generator=generator)
    return (1e-4 * (noise + left @ right)).bfloat16()


def lifted_in_merge(work: Tensor) -> Tensor:
    """What a merge makes of a single site's work: lifted, but no longer than before."""
    matrices = torch.stack([lifted(each) for each in work.view(-1, *work.shape[-2:])])
    return matrices.view_as(work) * min(1.0, float(work.norm() / matrices.norm()))


def strengths(matrix: Tensor) -> Tensor:
    return torch.linalg.svdvals(matrix.double())


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@given(num_rows=st.integers(1, 150), num_columns=st.integers(1, 150), seed=st.integers(0, 99))
def test_no_direction_ends_far_above_the_strongest(
    num_rows: int, num_columns: int, seed: int
) -> None:
    before = displacement(num_rows, num_columns, seed)
    found = lifted(before)
    assert found.shape == before.shape and found.dtype == torch.bfloat16
    assert float(strengths(found).max()) < 3 * float(strengths(before).max())
    assert float((found * before).double().sum()) > 0


@pytest.mark.parametrize(("num_rows", "num_trained"), [(64, 1), (64, 20), (300, 20), (1024, 64)])
def test_untrained_rows_do_not_weaken_the_trained_ones(num_rows: int, num_trained: int) -> None:
    """The other rows only change a little, by weight decay."""
    before = displacement(num_rows, 96)
    before[num_trained:] *= 1e-4
    found, alone = lifted(before)[:num_trained], lifted(before[:num_trained])
    assert float(found.norm() / alone.norm()) > 0.95


@pytest.mark.parametrize("shape", [(64, 256), (256, 64), (64, 2500), (1100, 40)])
def test_lifted_raises_weak_directions_to_the_strong_ones(shape: tuple[int, int]) -> None:
    before = displacement(*shape).float()
    u, s, v = torch.linalg.svd(before.double(), full_matrices=False)
    exact, found = (u @ v) * s.pow(3).sum() / s.square().sum(), lifted(before).double()
    assert (found - exact).norm() < 0.3 * exact.norm() and exact.norm() > 2 * before.norm()


def test_lifted_leaves_a_flat_matrix_as_it_is() -> None:
    """Such as a change by Muon."""
    flat = torch.linalg.qr(displacement(96, 48).float()).Q
    torch.testing.assert_close(lifted(flat), flat)


@pytest.mark.parametrize("tile_numel", [256, 1 << 22])
@pytest.mark.parametrize("share", [1.0, 0.25])
def test_lifted_merge_is_no_longer_than_the_work_in_it(share: float, tile_numel: int) -> None:
    """A merge that lacks some sites' work has coefficients that add up to less than 1."""
    works = [displacement(48, 32, seed).float().flatten() * seed for seed in (1, 2)]
    fragment = Layout.from_tensors({"matrix": torch.zeros(48, 32)}, 1).fragments[0]
    found = averaged(fragment, "lifted", works, [share / 2] * 2, tile_numel=tile_numel)
    mean, own_length = (works[0] + works[1]) / 2, (works[0].norm() + works[1].norm()) / 2
    whole = lifted(mean.view(48, 32)).flatten()
    assert whole.norm() > own_length > mean.norm()
    torch.testing.assert_close(found, whole * share * own_length / whole.norm(), rtol=0, atol=1e-7)


@pytest.mark.parametrize(("num_columns", "is_lifted"), [(16, True), (300, False)])
def test_each_tile_of_an_embedding_is_lifted_by_itself(num_columns: int, is_lifted: bool) -> None:
    """Its tiles are at different mergers. They may even have only a part of a row."""
    work = displacement(32, num_columns).float()
    fragment = Layout.from_specs([TensorSpec("w", tuple(work.shape), "embedding")], 1).fragments[0]
    found = averaged(fragment, "lifted", [work.flatten()], tile_numel=256).view_as(work)
    for part, rows in zip(found.split(16), work.split(16), strict=True):
        level = lifted(rows) if is_lifted else rows
        torch.testing.assert_close(part, level * rows.norm() / level.norm(), rtol=0, atol=1e-7)


@pytest.mark.parametrize("exponent", [-90, -1, 60, 110])
def test_result_scales_with_the_input(exponent: int) -> None:
    """This also holds for extreme sizes, because a learner can send any finite number."""
    before, size = displacement(40, 60), 2.0**exponent
    assert torch.equal(lifted(before * size), lifted(before) * size)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    values=st.lists(st.floats(-(2.0**100), 2.0**100, width=32), min_size=1, max_size=60),
    num_rows=st.integers(1, 9),
)
def test_all_finite_values_can_be_merged(values: list[float], num_rows: int) -> None:
    factors = torch.linspace(1, 0, num_rows).unsqueeze(1)
    assert not lifted((factors * torch.tensor(values)).bfloat16()).isnan().any()


def test_zeros_stay_zeros_and_rounding_errors_stay_small() -> None:
    assert not lifted(torch.zeros(8, 12, dtype=torch.bfloat16)).any()
    ones = 1e-3 * torch.ones(64, 96, dtype=torch.bfloat16)  # a single direction
    leading, *others = strengths(lifted(ones)).tolist()
    assert max(others) < 0.2 * leading
    single = displacement(1, 500)
    assert torch.allclose(lifted(single).float(), single.float(), rtol=0.02)


@pytest.mark.parametrize("tile_numel", [256, 1 << 22])
def test_lifted_changes_each_piece_of_a_matrix_separately(tile_numel: int) -> None:
    """A piece is one matrix, however many tiles it has."""
    matrix = displacement(48, 33).float()
    kinds = ("matrix", "vector", "matrix", "vector")
    pieces = [
        FragmentPiece(f"t{number}", kind, False, 10, 58, number * 1584, 1584)  # type: ignore[arg-type]
        for number, kind in enumerate(kinds)
    ]
    values = matrix.reshape(-1).repeat(4)
    found = averaged(FragmentLayout(tuple(pieces)), "lifted", [values], tile_numel=tile_numel)
    changed, same = lifted_in_merge(matrix), matrix
    for part, expected in zip(found.view(4, 48, 33), (changed, same, changed, same), strict=True):
        assert torch.allclose(part, expected, rtol=0, atol=1e-7)
    assert not torch.allclose(changed, same, rtol=0, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("tile_numel", [256, 1 << 22])
def test_lifted_changes_each_expert_separately(tile_numel: int) -> None:
    """Many libraries have one tensor for all experts of a layer."""
    experts = [displacement(48, 32, seed).float() * 4.0**seed for seed in range(6)]
    tensors = {"experts": torch.stack(experts), "kernel": torch.randn(48, 16, 3)}
    fragment = Layout.from_tensors(tensors, 1).fragments[0]
    values = torch.cat([each.reshape(-1) for each in tensors.values()])
    found = averaged(fragment, "lifted", [values], tile_numel=tile_numel)
    for part, work in zip(
        found.split(6 * 1536), (tensors["experts"], tensors["kernel"].view(48, 48)), strict=True
    ):
        torch.testing.assert_close(part.view_as(work), lifted_in_merge(work))


def test_lifted_does_not_hide_infinite_values(fragment_of: MakeFragment) -> None:
    values = torch.tensor([1.0, 3e38, 2.0])
    with pytest.raises(MergeError, match="infinite"):
        averaged(fragment_of(("matrix", 3)), "lifted", [values], [10.0])


def test_mean_is_used_if_the_directions_cannot_be_found(
    fragment_of: MakeFragment, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Which values cause that depends on the CPU. A guest can search for some."""

    def fail(_: Tensor) -> None:
        raise torch.linalg.LinAlgError("failed to converge")  # type: ignore[attr-defined]

    values = 1e-3 * torch.randn(100)
    monkeypatch.setattr(torch.linalg, "eigh", fail)
    torch.testing.assert_close(
        averaged(fragment_of(("matrix", 100)), "lifted", [values]), values, rtol=1e-6, atol=0
    )
