"""`LocalModel`: what a script has passed to `join`, and which of its tensors Atoll merges.

A script passes a model, a `SplitModel` or, as `params`, a mapping of plain tensors. Each of them
becomes a list of this process's *pieces* of the tensors (`distributed/split_model.py`).

A model's trained parameters and its buffers are merged, and its frozen parameters are only compared
between sites. Wrappers such as DDP and `torch.compile` add prefixes to the names of tensors, so the
run uses names without them (`tensors/describe.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn

from atoll.learner.distributed.fsdp1 import Fsdp1Model, uses_fsdp1
from atoll.learner.distributed.module_pieces import FlatRanges, fsdp2_modules, module_pieces
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.split_model import Piece, SplitModel, UpdateModel
from atoll.learner.distributed.weights import Weights
from atoll.learner.distributed.zero import ZeroCopy, ZeroSteps, engine_of
from atoll.learner.errors import JoinError
from atoll.tensors.describe import ModelDescription, describe, describe_tensors


@dataclass(slots=True)
class Listing:
    """What this process has of the model."""

    pieces: list[Piece] = field(default_factory=list)
    updates: list[UpdateModel] = field(default_factory=list)
    """The functions that bring the forward pass's copies of the pieces up to date."""
    tensors: dict[str, Tensor] = field(default_factory=dict)
    """The merged tensors of modules, and `params`, under the run's names."""
    frozen: dict[str, Tensor] = field(default_factory=dict)
    """The tensors that aren't merged, but have to be the same at every site."""
    whole_model: nn.Module | None = None
    """The model whose config an export needs. None if this process only has a part of it."""
    trained_modules: list[nn.Module] = field(default_factory=list)
    """The modules whose own parameters are the pieces, unlike those under ZeRO or FSDP1."""
    weights: Weights = field(init=False)
    """The pieces, checked and indexed."""

    def update_model(self, names: Sequence[str]) -> None:
        """Call all of `updates`."""
        for update in self.updates:
            update(names)


@dataclass(frozen=True, slots=True)
class LocalModel:
    """The model, optimizers and tokenizer that this process passed to `join`."""

    model: nn.Module | SplitModel | None
    optimizers: Sequence[torch.optim.Optimizer]
    params: Mapping[str, Tensor] | None = None
    """The tensors to merge, if the script has chosen them itself."""
    tokenizer: Any = None
    engine: Any = None
    """The DeepSpeed engine, if its optimizer trains a copy of the weights."""

    @property
    def is_split(self) -> bool:
        """Whether the script has said that its processes hold different parts of the model."""
        return isinstance(self.model, SplitModel)

    @property
    def modules(self) -> list[nn.Module]:
        """The model, or this process's pipeline stages."""
        parts = self.model.parts if isinstance(self.model, SplitModel) else [self.model]
        return [part for part in parts if isinstance(part, nn.Module)]

    @property
    def distinct_optimizers(self) -> Sequence[torch.optim.Optimizer]:
        """The optimizers that play different roles, as in a GAN. A split model may have one for
        each stage, or another for its experts, and those of one class count once.
        """
        by_class = {type(optimizer): optimizer for optimizer in self.optimizers}
        return list(by_class.values()) if self.is_split else self.optimizers

    def inside_deepspeed(self) -> LocalModel:
        """Return a copy that has the module inside a DeepSpeed engine as its model. If the engine
        trains its own copy of the weights, its optimizer also replaces the given ones.
        """
        engine = engine_of(self.parameters())
        model = self.model
        if type(model).__name__ == "DeepSpeedEngine":
            model = model.module  # type: ignore[assignment,union-attr]
        optimizers = self.optimizers if engine is None else [ZeroSteps.of(engine)]
        return replace(self, model=model, optimizers=optimizers, engine=engine)

    def parameters(self) -> list[Tensor]:
        """`params`, or else all parameters of the modules."""
        if self.params is not None:
            return list(self.params.values())
        if self.model is None:
            raise JoinError("there is nothing to merge: pass a model, or params={name: tensor}")
        return [parameter for module in self.modules for parameter in module.parameters()]

    def list_pieces(self, ranks: Ranks | Alone) -> Listing:
        """List this process's pieces. All processes call this together. Raises ValueError."""
        listing = Listing()
        if isinstance(self.model, SplitModel):
            if self.params is not None:
                raise ValueError("a SplitModel lists the tensors to merge, so leave out params=")
            for part in self.model.parts:
                if isinstance(part, Piece):
                    listing.pieces.append(part)
                elif isinstance(part, nn.Module):
                    self._add_module(listing, part, ranks)
                else:
                    raise ValueError(
                        f"a SplitModel takes modules and Pieces, but got a {type(part).__name__}. "
                        "For a PipelineStage, pass stage.submod"
                    )
            listing.updates += filter(None, [self.model.update_model])
        else:
            listing.whole_model = self._add_module(listing, self.model, ranks)
        listing.weights = Weights(listing.pieces, listing.update_model)
        return listing

    def _add_module(
        self, listing: Listing, model: nn.Module | None, ranks: Ranks | Alone
    ) -> nn.Module | None:
        """Add the pieces of a module, or of `params`. Returns the module with its whole shapes."""
        reshards: list[Callable[[], None]] = [module.reshard for module in fsdp2_modules(model)]
        ranges: FlatRanges = {}
        if model is not None and uses_fsdp1(model):
            fsdp1 = Fsdp1Model(model)
            model, ranges = fsdp1.unwrapped, fsdp1.ranges
            reshards.append(fsdp1.reshard)

        def reshard(_names: Sequence[str]) -> None:
            for drop_gathered_parameters in reshards:
                drop_gathered_parameters()

        reshard(())  # an earlier forward pass may have left them gathered
        listing.updates.append(reshard)
        described = self._describe(model)
        if self.engine is not None:
            zero = ZeroCopy(described.tensors, self.engine, ranks)
            ranges = zero.ranges()
            listing.updates.append(zero.update_model)
        listing.pieces += module_pieces(model, described, ranges)
        listing.tensors |= described.tensors
        listing.frozen |= described.frozen
        if model is not None and self.params is None and not ranges:
            listing.trained_modules.append(model)
        return model

    def _describe(self, model: nn.Module | None) -> ModelDescription:
        if self.params is not None:
            return describe_tensors(self.params)
        assert model is not None, "`parameters` has raised without either"
        return describe(model)


def unwrapped(
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer] | None,
) -> Sequence[torch.optim.Optimizer]:
    """The optimizers as a sequence, without wrappers such as accelerate's and Lightning's."""
    if optimizer is None:
        return ()
    found = []
    optimizers = optimizer if isinstance(optimizer, Sequence) else [optimizer]
    for given in optimizers:
        inner = getattr(given, "optimizer", None)  # accelerate and Lightning wrap it like this
        # An optimizer that keeps its own state does real work, so it isn't a mere wrapper.
        if inner is not None and inner.state is given.state:
            found.append(inner)
        else:
            found.append(given)
    return found
