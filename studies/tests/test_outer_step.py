"""The mergers' two bytes of state, compared with the textbook's Nesterov."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from atoll.tensors.codecs import encode
from atoll.tensors.layout import Layout
from atoll.tensors.settings import MergeSettings, OuterSettings
from in_memory import Displacement, FragmentMerger
from outer_step import STATES

FRAGMENT = Layout.from_module(torch.nn.Linear(32, 32, bias=False), 1).fragments[0]


def moved(state_name: str, outer: OuterSettings) -> Tensor:
    """The model after 20 merges of work with a common trend."""
    merger = STATES[state_name](FragmentMerger(FRAGMENT, MergeSettings("mean", outer)))
    state, draws = merger.initial(torch.zeros(FRAGMENT.numel)), torch.Generator().manual_seed(0)
    trend = torch.randn(FRAGMENT.numel, generator=draws)
    for _ in range(20):
        work = encode("fp32", 1e-3 * (trend + torch.randn(FRAGMENT.numel, generator=draws)))
        state = merger.merge(state, [Displacement("a", "fp32", work, 1.0)]).state
    return state.published.values


@pytest.mark.slow
@pytest.mark.parametrize("outer", [OuterSettings(1.0, 0.3, 0), OuterSettings(0.7, 0.9, 0)])
def test_two_bytes_follow_nesterov_with_and_without_restarts(outer: OuterSettings) -> None:
    reference, steady, restarted = (moved(each, outer) for each in STATES)
    assert 0 < (steady - reference).norm() < 0.03 * reference.norm()
    assert 0 < (restarted - steady).norm() < 0.1 * reference.norm()
