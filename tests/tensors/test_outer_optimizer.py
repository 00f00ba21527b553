"""The outer optimizer, compared with its formula, and its schedule."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from atoll.tensors import kernels
from atoll.tensors.kernels import Rates
from atoll.tensors.merge import momentum_after
from atoll.tensors.settings import Codec, OuterSettings
from atoll.tensors.tile_files import TileFile

SIZE = 1024
RAMP = OuterSettings(lr=0.4, momentum=0.8, ramp_merges=4)


def deltas(num: int, size: int = SIZE) -> list[Tensor]:
    """Work that partly keeps its direction."""
    generator = torch.Generator().manual_seed(0)
    drift = torch.randn(size, generator=generator)
    return [drift + torch.randn(size, generator=generator) for _ in range(num)]


def step_(state: Tensor, delta: Tensor, outer: OuterSettings, codec: Codec) -> TileFile:
    out, work = TileFile.empty(codec, len(state)), TileFile.of("fp32", delta)
    kernels.step_(state, [(work, 1.0)], Rates.of(outer), out, range(len(state)))
    assert torch.equal(work.values(), delta), "the pseudo-gradient isn't changed"
    return out


def errors(state: Tensor, codec: Codec, num_steps: int) -> list[float]:
    """After each step: the distance from Nesterov momentum in float64, relative to that step."""
    exact = momentum = published = torch.zeros(len(state), dtype=torch.float64)
    found = []
    for delta in deltas(num_steps, len(state)):
        momentum = 0.9 * momentum + delta.double()
        exact = exact + (step := 0.7 * (delta.double() + 0.9 * momentum))
        published = published + step_(state, delta, OuterSettings(0.7, 0.9), codec).values()
        found.append(float((published - exact).norm() / step.norm()))
    return found


def test_without_rounding_it_is_nesterov() -> None:
    assert max(errors(torch.zeros((1 << 18) + 256), "fp32", 5)) < 1e-6


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["fp32", "bf16", "int8", "int4"])
def test_rounding_errors_do_not_add_up(codec: Codec) -> None:
    """The codec's errors are applied later. Those of the state add up, but only like a random walk:
    after 400 steps the model is less than half a step away.
    """
    found = errors(torch.zeros(SIZE, dtype=torch.bfloat16), codec, 400)
    assert max(found) < 0.5
    assert max(errors(torch.zeros(SIZE), codec, 400)) < (0.35 if codec == "int4" else 0.02)


def test_what_int2_clips_is_fed_back_until_the_training_stops() -> None:
    """While a weight keeps moving faster than the rest of its block, it falls behind."""
    state, published, works = torch.zeros(SIZE), torch.zeros(SIZE), deltas(10)
    for work in [*works, *[torch.zeros(SIZE)] * 100]:
        published += step_(state, work, OuterSettings(1.0, 0.5), "int2").values()
    exact = 2 * torch.stack(works).sum(0)
    assert torch.allclose(published + state, exact, atol=1e-3) and state.norm() < 0.1 * exact.norm()


@pytest.mark.parametrize(
    "wrong",
    [
        {"lr": 0.0},
        {"lr": float("nan")},
        {"momentum": 1.0},
    ],
)
def test_settings_are_checked(wrong: dict[str, float]) -> None:
    with pytest.raises(ValueError, match=f"outer {next(iter(wrong))}"):
        OuterSettings(**wrong)  # type: ignore[arg-type]


def test_the_ramp_begins_with_a_plain_average_and_ends_at_the_settings() -> None:
    first, last = RAMP.at(1), RAMP.at(5)
    assert (first.lr, first.momentum) == (1.0, 0.0)
    assert last == RAMP
    lrs = [RAMP.at(version).lr for version in range(1, 7)]
    assert lrs == sorted(lrs, reverse=True)
    assert lrs[4:] == [0.4, 0.4]
    without = OuterSettings(ramp_merges=0)
    assert without.at(1) == without


@pytest.mark.parametrize(("codec", "tolerance"), [("fp32", 0.01), ("int4", 0.15)])
@pytest.mark.parametrize("num_steps", [3, 6, 30])
def test_state_is_rebuilt_with_the_settings_of_each_version(
    codec: Codec, tolerance: float, num_steps: int
) -> None:
    outer = OuterSettings(lr=2.4, momentum=0.8, ramp_merges=3)
    state, steps = torch.zeros(SIZE, dtype=torch.bfloat16), []
    for version, delta in enumerate(deltas(num_steps), 1):
        steps.append((step_(state, delta, outer.at(version), codec), outer.at(version)))
    error = momentum_after(kernels, SIZE, steps[-8:]).float() - state
    assert error.norm() < tolerance * (state + steps[-1][0].values()).norm()
