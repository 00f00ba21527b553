"""Finds the model that an unedited loop trains, among all `nn.Module` objects in the process.

The model is the outermost module that contains all of an optimizer's parameters and isn't a wrapper
such as DDP. The choice matters because the exported weights have to load into the user's model by
name. The innermost such module wouldn't do: with LoRA, it is often only the list of blocks. The
setting `[job] model` overrides the guess.
"""

from __future__ import annotations

import gc
from collections.abc import Sequence
from typing import TypeVar

import torch
from torch import nn
from torch.optim import Optimizer

T = TypeVar("T")
WRAPPERS = (
    "DataParallel",
    "DeepSpeedEngine",
    "DistributedDataParallel",
    "FullyShardedDataParallel",
    "GradSampleModule",
    "OptimizedModule",
    "TrainingTask",  # timm's
    "_FabricModule",
)
"""The class names of modules that only change how the model inside them runs."""
LISTS = (nn.ModuleList, nn.ModuleDict)


def models_of(optimizers: Sequence[Optimizer], class_name: str) -> list[nn.Module]:
    """The models that these optimizers train. If `class_name` isn't empty, the model must have that
    class. Raises LookupError if there is no such model.
    """
    # A module whose `__init__` hasn't run has no `_modules`.
    modules = [module for module in live_instances(nn.Module) if "_modules" in vars(module)]
    trained = set[int]().union(*map(trained_by, optimizers))
    if class_name:
        owners = [module for module in modules if trained <= _ids_in(module)]
        named = [module for module in owners if type(module).__name__ == class_name]
        if not named:
            names = ", ".join(sorted({type(module).__name__ for module in owners})) or "none"
            raise LookupError(f"[job] model is {class_name}, but the trained modules are: {names}")
        return [max(named, key=lambda module: len(list(module.modules())))]
    # Several optimizers may share one Hugging Face model, as Muon and AdamW do. Otherwise each has
    # its own model, as in a GAN.
    whole = _owner_of(trained, trained, modules) if len(optimizers) > 1 else None
    if whole is not None and hasattr(type(whole), "save_pretrained"):
        return [whole]
    found = [_owner_of(trained_by(optimizer), trained, modules) for optimizer in optimizers]
    if None in found:
        raise LookupError("an optimizer trains parameters of several separate modules")
    return [owner for owner in dict.fromkeys(found) if owner is not None]


def trained_by(optimizer: Optimizer) -> set[int]:
    """The ids of the parameters that an optimizer trains."""
    groups = vars(optimizer).get("param_groups", ())  # it may not be initialised yet
    return {
        id(tensor)
        for group in groups
        for tensor in group["params"]
        if isinstance(tensor, nn.Parameter) and tensor.requires_grad
    }


def _owner_of(own: set[int], trained: set[int], modules: list[nn.Module]) -> nn.Module | None:
    """The model that contains the parameter ids `own`, or None. `trained` has the parameter ids of
    all optimizers.
    """
    owners = [module for module in modules if own <= _ids_in(module)]
    owners.sort(key=lambda module: len(list(module.modules())))  # innermost first
    # Prefer the outermost Hugging Face model, so that `from_pretrained` can load the export.
    pretrained = [module for module in owners if hasattr(type(module), "save_pretrained")]
    if pretrained:
        return pretrained[-1]
    # Otherwise go outwards, past lists and wrappers, but not into a module that also has an EMA.
    model = owners[0] if owners else None
    for outer in owners[1:]:
        if _has_untrained_copy(outer, trained):
            break
        if not isinstance(outer, LISTS) and not _is_wrapper(outer):
            model = outer
    return model


def _has_untrained_copy(outer: nn.Module, trained: set[int]) -> bool:
    """Whether a module keeps an untrained copy of a trained network, such as a moving average or a
    target network. Each site updates its copy by itself, so the copy can't be part of the run.
    """
    if isinstance(outer, (*LISTS, nn.Sequential)):
        return False  # blocks look like copies of each other, and only some may be trained
    # Only children with layers of their own count. Single layers often have equal shapes.
    networks = [child for child in outer.children() if list(child.children())]
    architectures = [
        _architecture_of(network) for network in networks if trained & _ids_in(network)
    ]
    untrained = [module for module in outer.modules() if not trained & _ids_in(module)]
    return any(_architecture_of(module) in architectures for module in untrained)


def _architecture_of(module: nn.Module) -> tuple[type, list[torch.Size]]:
    while _is_wrapper(module):
        module = next(module.children())
    return type(module), [parameter.shape for parameter in module.parameters()]


def _is_wrapper(module: nn.Module) -> bool:
    return any(kind.__name__ in WRAPPERS for kind in type(module).__mro__)


def _ids_in(module: nn.Module) -> set[int]:
    return {id(parameter) for parameter in module.parameters()}


def live_instances(kind: type[T]) -> list[T]:
    """All objects of a class in this process."""
    gc.unfreeze()  # litdata calls `gc.freeze`, which hides all objects from this search
    return [candidate for candidate in gc.get_objects() if issubclass(type(candidate), kind)]
