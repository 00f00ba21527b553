"""Merging pseudo-gradients into the next version: errors, order and trust."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
import torch
from torch import Tensor

from atoll.core.settings import SettingsError
from atoll.simulator.training.merger import EncodedPseudoGradient, FragmentMerger, FragmentState
from atoll.syncer.settings import settings_from
from atoll.tensors import FragmentLayout
from atoll.tensors.codecs import decode, encode
from atoll.tensors.merge import MergeError
from atoll.tensors.settings import CODECS, Codec, MergeSettings, OuterSettings
from averaged import averaged

MakeFragment = Callable[..., FragmentLayout]
PLAIN = OuterSettings(0.7, 0.0, 0)


@pytest.fixture
def fragment(fragment_of: MakeFragment) -> FragmentLayout:
    return fragment_of(
        ("matrix", 9_001), ("vector", 20), ("embedding", 500), ("vector", 6), buffers=(3,)
    )


def pseudo_gradient(
    name: str, fragment: FragmentLayout, codec: Codec = "bf16", seed: int = 0, size: float = 1e-3
) -> EncodedPseudoGradient:
    generator = torch.Generator().manual_seed(seed)
    values = size * torch.randn(fragment.numel, generator=generator)
    payload = encode(codec, values)
    return EncodedPseudoGradient(name, codec, payload, weight=1.0 + seed)


def pseudo_gradients(
    fragment: FragmentLayout, codec: Codec = "bf16", num: int = 3
) -> list[EncodedPseudoGradient]:
    return [pseudo_gradient(f"learner-{i}", fragment, codec, seed=i) for i in range(num)]


def merger_of(
    fragment: FragmentLayout, outer: OuterSettings | None = None, downlink: Codec = "bf16"
) -> FragmentMerger:
    outer = outer or OuterSettings(ramp_merges=0)
    return FragmentMerger(fragment, MergeSettings("lifted", outer, downlink))


def start(merger: FragmentMerger) -> FragmentState:
    return merger.initial(torch.linspace(-1, 1, merger.fragment.numel))


def tensors_in(state: FragmentState) -> list[Tensor]:
    return [state.published.values, *state.momentum]


def assert_same(mine: FragmentState, theirs: FragmentState) -> None:
    assert mine.published.digest == theirs.published.digest and mine.version == theirs.version
    for one, other in zip(tensors_in(mine), tensors_in(theirs), strict=True):
        assert torch.equal(one, other)


def test_order_of_arrival_does_not_change_bits(fragment: FragmentLayout) -> None:
    merger = merger_of(fragment)
    state, arrived = start(merger), pseudo_gradients(fragment)
    one, other = merger.merge(state, arrived), merger.merge(state, arrived[::-1])
    assert_same(one.state, other.state)


@pytest.mark.parametrize("codec", CODECS)
def test_merges_follow_the_formula_with_every_codec(fragment: FragmentLayout, codec: Codec) -> None:
    merger = merger_of(fragment, PLAIN, "fp32")
    state = start(merger)
    (arrived,) = pseudo_gradients(fragment, codec, num=1)
    result = merger.merge(state, [arrived])
    delta = averaged(fragment, "lifted", [decode(codec, arrived.payload, fragment.numel)])
    expected = state.published.values + 0.7 * delta
    assert torch.allclose(result.state.published.values[:-6], expected[:-6], atol=1e-7)
    assert delta.abs().max() > 1e-3
    assert result.state.version == 1


@pytest.mark.parametrize("codec", CODECS)
def test_variances_are_merged_exactly_and_never_become_negative(
    fragment_of: MakeFragment, codec: Codec
) -> None:
    fragment = fragment_of(("matrix", 100), ("vector", 9), buffers=(1,))
    merger, variances = merger_of(fragment, downlink=codec), torch.logspace(-5, 4, 9)
    state = merger.initial(torch.cat((torch.zeros(100), torch.full((9,), 0.7))))
    for found in (variances, variances.flip(0), 1e-4 * variances, variances):
        before = state.published.values[100:]
        handed_in = torch.cat((torch.full((100,), 1e-3), found))
        result = merger.merge(state, [EncodedPseudoGradient("a", "fp32", handed_in, 1.0)])
        state = result.state
        published = state.published.values[100:]
        assert ((published - found).abs() <= (found - before).abs() / 100).all()
        assert (published >= 0).all() and not result.outliers


def test_merged_buffer_stays_between_the_values_of_the_learners(
    fragment_of: MakeFragment,
) -> None:
    """Two learners measure nearly the same variance, and send it in every round. These values must
    not add up.
    """
    fragment = fragment_of(("vector", 9), ("vector", 1), buffers=(1,))
    merger = merger_of(fragment)
    state = merger.initial(torch.ones(10))
    found = []
    for _ in range(4):
        each = [
            EncodedPseudoGradient(
                name, "fp32", torch.cat((torch.zeros(9), torch.tensor([variance]))), 1.0
            )
            for name, variance in (("fast", 0.01), ("slow", 0.02))
        ]
        state = merger.merge(state, [replace(part, scale=0.9) for part in each]).state
        found.append(float(state.published.values[-1]))
    assert found == sorted(found, reverse=True) and 0.015 <= found[-1] < 0.016


@pytest.mark.parametrize("lie", [1e30, -1e3])
def test_guest_cannot_ruin_a_buffer(fragment_of: MakeFragment, lie: float) -> None:
    merger = merger_of(fragment_of(("vector", 9), ("vector", 1), buffers=(1,)))
    both = [
        EncodedPseudoGradient(
            name, "fp32", torch.tensor([0.0] * 9 + [variance]), 1.0, is_guest=name == "x"
        )
        for name, variance in (("a", 0.5), ("x", lie))
    ]
    state = merger.merge(merger.initial(torch.ones(10)), both).state
    assert state.published.values[-1] == 0.5
    alone = merger.merge(state, both[1:]).state
    assert alone.published.values[-1] == state.published.values[-1]


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("times", [200.0, 1e30])
def test_work_far_stronger_than_the_others_is_left_out(
    fragment: FragmentLayout, codec: Codec, times: float
) -> None:
    merger = merger_of(fragment)
    arrived = pseudo_gradients(fragment, codec)
    broken = pseudo_gradient(arrived[0].name, fragment, codec, size=1e-3 * times)
    one = merger.merge(start(merger), [broken, *arrived[1:]])
    other = merger.merge(start(merger), arrived[1:])
    assert one.outliers == (broken.name,)
    assert_same(one.state, other.state)
    assert merger.merge(start(merger), arrived).outliers == ()
    fresh, broken = merger_of(fragment), pseudo_gradient("a", fragment, codec, size=0.2)
    assert fresh.merge(start(fresh), [broken]).outliers == (), "nothing says yet what is usual"


@pytest.mark.parametrize("momentum", [0.3, 0.5, 0.8])
def test_single_broken_learner_does_not_ruin_the_model(
    fragment: FragmentLayout, momentum: float
) -> None:
    merger = merger_of(fragment, OuterSettings(1.0, momentum))
    state = start(merger)
    for _ in range(5):
        state = merger.merge(state, pseudo_gradients(fragment)).state
    before, usual = state.published.values, float(state.momentum[0].norm())
    following = merger.merge(state, pseudo_gradients(fragment)).state
    last_step = (following.published.values - before).norm()
    for seed in range(10):
        broken = pseudo_gradient("broken", fragment, "int4", seed, size=1e3)
        result = merger.merge(state, [broken])
        assert result.outliers == ("broken",)
        state = result.state
    assert state.momentum[0].norm() < 2 * usual
    assert (state.published.values - before)[:-6].norm() < 2 * last_step / (1 - momentum)


def test_strong_work_after_a_long_absence_is_accepted(fragment: FragmentLayout) -> None:
    merger = merger_of(fragment)
    state = merger.merge(start(merger), pseudo_gradients(fragment)).state
    far = pseudo_gradient("a", fragment, "fp32", 1, size=0.2)
    assert merger.merge(state, [far]).outliers == ("a",)
    assert merger.merge(state, [replace(far, rounds=200.0)]).outliers == ()


def test_learner_that_hardly_trains_does_not_exclude_the_others(
    fragment: FragmentLayout,
) -> None:
    merger = merger_of(fragment)
    still, moving = pseudo_gradients(fragment, "fp32", num=2)
    still = replace(still, payload=encode("fp32", torch.full((fragment.numel,), 1e-9)))
    state, outliers = start(merger), []
    for _ in range(3):
        result = merger.merge(state, [still, moving])
        state = result.state
        outliers.append(result.outliers)
    assert outliers == [(), (), ()]


def test_merge_with_an_infinite_result_is_refused(fragment_of: MakeFragment) -> None:
    merger = merger_of(fragment_of(("vector", 4)), PLAIN)
    state = merger.initial(torch.full((4,), 3e38))
    huge = EncodedPseudoGradient("a", "bf16", encode("bf16", torch.full((4,), 3e38)), 1.0)
    with pytest.raises(MergeError, match="huge, infinite or NaN"):
        merger.merge(state, [huge])
    with pytest.raises(MergeError, match="huge, infinite or NaN"):
        merger.merge(state, [replace(huge, scale=10.0)])


def test_version_zero_is_checked(fragment: FragmentLayout) -> None:
    merger = merger_of(fragment)
    with pytest.raises(ValueError, match="infinite"):
        merger.initial(torch.full((fragment.numel,), float("nan")))


def test_settings_are_checked() -> None:
    run = {"run": "reef"}
    with pytest.raises(SettingsError, match="use one of fp32, bf16, int8, int4"):
        settings_from({"run": run, "merge": {"downlink_codec": "fp8"}})
    with pytest.raises(SettingsError, match="use one of lifted, mean, rda"):
        settings_from({"run": run, "merge": {"rule": "median"}})
