"""Only an optimizer that has trained counts as having state. All others get a warm-up."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.optim import SGD, Adagrad, AdamW, Optimizer

from atoll.learner.optimizer_facts import has_state


class Counting(SGD):
    """Keeps a number that belongs to no parameter, like MADGRAD."""

    def step(self, closure: Any = None) -> Any:
        state: dict[Any, Any] = self.state
        state["k"] = state.get("k", torch.tensor([0])) + 1
        return super().step(closure)


@pytest.mark.parametrize("make", [AdamW, Adagrad, partial(SGD, momentum=0.9), Counting])
def test_optimizer_has_state_after_a_step(make: Callable[[Iterable[Tensor]], Optimizer]) -> None:
    weight = torch.ones(3, requires_grad=True)
    optimizer = make([weight])
    assert not has_state([optimizer])
    weight.sum().backward()
    optimizer.step()
    assert has_state([optimizer])
