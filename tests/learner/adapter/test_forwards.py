"""A model's inputs are observed however the script calls it, and observing never breaks it."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from atoll.learner.adapter.forwards import Forwards
from atoll.learner.adapter.inputs import Inputs


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.time, self.layer = nn.Embedding(9, 4), nn.Linear(4, 4)

    def forward(self, x: Tensor) -> Tensor:
        return self.time(torch.zeros(len(x), dtype=torch.long)) + self.layer(x)


def samples_seen(way: Callable[[Net], Callable[[Tensor], Tensor]]) -> list[int]:
    """As in an unedited loop, the hooks are added after the first step, and slices begin later."""
    model, inputs, seen = Net(), Inputs("key", 1), []
    call = way(model)
    call(torch.ones(16, 4))
    learner: Any = SimpleNamespace(hooks=[], misses_steps=False, keep_alive=lambda: None)
    forwards = Forwards(learner, inputs)
    forwards.watch(model)
    for size in (16, 16, 8, 8):
        call(torch.ones(size, 4)).sum().backward()
        seen.append(sum(shape[0] for shape in inputs.end_step()))
        forwards.end_step(was_watched=True)
    return seen


def test_first_layer_that_gets_data_is_watched_if_the_model_is_never_called() -> None:
    assert samples_seen(lambda model: model.forward) == [0, 0, 8, 8]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch's own, at any graph break
@pytest.mark.parametrize(
    ("is_in_step", "fullgraph", "last"), [(False, True, 8), (True, False, 8), (True, True, 0)]
)
def test_compiled_model(is_in_step: bool, fullgraph: bool, last: int) -> None:
    def compiled(model: Net) -> Any:
        function = (lambda x: model(x).sum()) if is_in_step else model
        return torch.compile(function, backend="eager", fullgraph=fullgraph)

    torch.compiler.reset()
    assert samples_seen(compiled)[-1] == last
