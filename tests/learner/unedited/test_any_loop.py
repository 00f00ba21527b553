"""Which module an unknown loop's optimizer trains. The export's names begin there."""

from __future__ import annotations

import copy
import gc
from collections.abc import Callable

import pytest
import torch
from torch import nn

from atoll.learner.unedited.any_loop import AnyLoop
from atoll.learner.unedited.guess.model import _owner_of, models_of


class Holder(nn.Module):
    def __init__(self, **children: nn.Module) -> None:
        super().__init__()
        for name, child in children.items():
            self.add_module(name, child)


def block() -> nn.Module:
    return Holder(attention=nn.Linear(4, 4), adapter=nn.Linear(4, 1))


def language_model() -> nn.Module:
    body = nn.ModuleDict({"words": nn.Embedding(9, 4), "h": nn.ModuleList([block(), block()])})
    return Holder(transformer=body, head=nn.Linear(4, 9))


def found_in(outermost: nn.Module, model: nn.Module, trained: str) -> nn.Module | None:
    """The model that is found if the parameters with `trained` in their names are trained."""
    ids = {id(parameter) for name, parameter in model.named_parameters() if trained in name}
    return _owner_of(ids, ids, list(outermost.modules()))


@pytest.mark.parametrize("trained", ["", "adapter", "h.1.", "head"])
@pytest.mark.parametrize(
    "wrap",
    [
        lambda model: model,
        nn.DataParallel,
        lambda model: nn.ModuleList([model]),
        lambda model: Holder(trainer=Holder(model=model, average=copy.deepcopy(model))),
        lambda model: Holder(model=model, average=Holder(module=copy.deepcopy(model))),
        lambda model: Holder(model=nn.DataParallel(model), average=copy.deepcopy(model)),
    ],
    ids=["plain", "a wrapper", "a list", "an average", "a wrapped average", "wrapper and average"],
)
def test_whole_model_is_found_whichever_part_of_it_is_trained(
    wrap: Callable[[nn.Module], nn.Module], trained: str
) -> None:
    model = language_model()
    assert found_in(wrap(model), model, trained) is model


def test_model_whose_only_child_has_all_parameters_is_no_wrapper() -> None:
    model = Holder(layers=nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)))
    assert found_in(model, model, "") is model


def test_model_is_found_after_the_script_has_frozen_the_garbage_collector() -> None:
    model = language_model()
    gc.freeze()
    assert models_of([torch.optim.SGD(model.parameters())], "") == [model]


def test_user_can_name_another_model() -> None:
    inner = nn.Sequential(nn.Linear(4, 4))
    outer, optimizer = Holder(inner=inner), torch.optim.SGD(inner.parameters())
    assert models_of([optimizer], "") == [outer]
    assert models_of([optimizer], "Sequential") == [inner]
    with pytest.raises(LookupError, match="are: Holder, Linear, Sequential"):
        models_of([optimizer], "Net")


def test_step_before_joining_is_undone_but_has_its_gradients(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its gradients belong to weights that joining may replace. nanochat's Muon stacks them."""
    monkeypatch.setattr(AnyLoop, "_join_or_exit", lambda *_: None)
    monkeypatch.setattr(AnyLoop, "is_responsible", True)  # an earlier test may have joined
    model = nn.Linear(4, 1)
    optimizer, before = torch.optim.AdamW(model.parameters()), model.weight.clone()
    model(torch.ones(4)).backward()
    AnyLoop().before_step(optimizer)
    optimizer.step()
    assert torch.equal(model.weight, before) and model.weight.grad.all()
    assert not optimizer.state[model.weight]["exp_avg"].any()
    optimizer.step()
    assert not torch.equal(model.weight, before)


@pytest.mark.slow
def test_step_for_loading_a_checkpoint_is_no_training(monkeypatch: pytest.MonkeyPatch) -> None:
    """Composer resumes like this, before it has read a batch."""
    from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

    monkeypatch.setattr(AnyLoop, "_join_or_exit", lambda *_: pytest.fail("it has joined"))
    model, loop = nn.Linear(4, 1), AnyLoop()
    optimizer = torch.optim.AdamW(model.parameters())
    optimizer.register_step_pre_hook(lambda *_: loop.before_step(optimizer))
    assert get_optimizer_state_dict(model, optimizer)["state"]
