"""The outer optimizer, compared with its formula, and its schedule."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from atoll.tensors import FragmentLayout
from atoll.tensors.merge import Displacement, FragmentMerger, outer_step
from atoll.tensors.settings import MergeSettings, OuterSettings

MakeFragment = Callable[..., FragmentLayout]
NUMEL = (1 << 18) + 33
RAMP = OuterSettings(lr=0.4, momentum=0.8, ramp_merges=4)


def deltas(num: int, numel: int) -> list[Tensor]:
    generator = torch.Generator().manual_seed(0)
    return [torch.randn(numel, generator=generator).bfloat16() for _ in range(num)]


def test_nesterov(fragment_of: MakeFragment) -> None:
    exact, exact_momentum = torch.ones(NUMEL).double(), torch.zeros(NUMEL).double()
    theta, momentum = torch.ones(NUMEL), torch.zeros(NUMEL)
    for delta in deltas(3, NUMEL):
        exact_momentum = 0.9 * exact_momentum + delta.double()
        exact = exact + 0.7 * (delta.double() + 0.9 * exact_momentum)
        fragment, outer = fragment_of(("matrix", NUMEL)), OuterSettings(0.7, 0.9)
        theta, momentum = outer_step(outer, fragment, theta, momentum, delta)
    assert torch.allclose(theta.double(), exact, atol=1e-5)


def test_buffers_are_plainly_averaged(fragment_of: MakeFragment) -> None:
    fragment = fragment_of(("matrix", 10), ("vector", 6), buffers=(1,))
    theta, momentum = torch.ones(16), torch.zeros(16)
    for delta in deltas(3, 16):
        before = theta.clone()
        theta, momentum = outer_step(OuterSettings(), fragment, theta, momentum, delta)
        assert torch.equal(theta[10:], before[10:] + delta[10:].float())
        assert not torch.equal(theta[:10], before[:10] + delta[:10].float())
    assert not momentum[10:].any()


def test_outer_step_does_not_change_its_inputs(fragment_of: MakeFragment) -> None:
    fragment, (delta,) = fragment_of(("matrix", 50)), deltas(1, 50)
    given = [torch.ones(50), torch.ones(50), delta]
    copies = [tensor.clone() for tensor in given]
    outer_step(OuterSettings(), fragment, *given)
    assert all(map(torch.equal, given, copies))


@pytest.mark.parametrize(
    "wrong",
    [
        {"lr": 0.0},
        {"lr": float("nan")},
        {"momentum": 1.0},
        {"ramp_merges": -1},
        {"steady_merges": -1},
    ],
)
def test_settings_are_checked(wrong: dict[str, float]) -> None:
    with pytest.raises(ValueError, match=f"outer {next(iter(wrong))}"):
        OuterSettings(**wrong)  # type: ignore[arg-type]


def test_the_ramp_begins_with_a_plain_average_and_ends_at_the_settings() -> None:
    first, last = RAMP.at(1), RAMP.at(5)
    assert (first.lr, first.momentum) == (1.0, 0.0)
    assert last is RAMP
    lrs = [RAMP.at(version).lr for version in range(1, 7)]
    assert lrs == sorted(lrs, reverse=True)
    assert lrs[4:] == [0.4, 0.4]
    without = OuterSettings(ramp_merges=0)
    assert without.at(1) is without


def test_in_a_long_run_the_rate_falls_to_1() -> None:
    outer = OuterSettings(lr=2.4, momentum=0.8, ramp_merges=10, steady_merges=100)
    assert outer.at(100) is outer
    assert outer.at(200).lr == pytest.approx(1.2)
    lrs = [outer.at(version).lr for version in range(100, 1000)]
    assert lrs == sorted(lrs, reverse=True)
    assert lrs[-1] == 1.0
    assert outer.at(999).momentum == 0.8
    short = OuterSettings(lr=0.7, ramp_merges=0, steady_merges=100)
    assert short.at(999) is short, "below 1 it stays"


def test_recovery_uses_the_learning_rate_of_each_version(fragment_of: MakeFragment) -> None:
    """The version is enough to know the learning rate, so a snapshot and the log are too."""
    outer = OuterSettings(lr=2.4, momentum=0.8, ramp_merges=3, steady_merges=4)
    fragment = fragment_of(("matrix", 64))
    merger = FragmentMerger(fragment, MergeSettings(outer=outer, downlink_codec="fp32"))
    generator = torch.Generator().manual_seed(1)
    state = merger.initial(torch.zeros(64))
    states, log = [state], []
    for _ in range(6):
        body = torch.randn(64, generator=generator).bfloat16()
        merged = merger.merge(states[-1], [Displacement("a", "bf16", body, 1.0)])
        states.append(merged.state)
        log.append(merged.increment)
    recovered = merger.resumed(states[-1].published, log)
    assert recovered.version == 6
    assert torch.allclose(recovered.theta, states[-1].theta, atol=1e-4)
    assert torch.allclose(recovered.momentum, states[-1].momentum, atol=1e-4)
