"""`LocalModel`: what a script has passed to `join`, and which of its tensors Atoll merges.

A script passes either a model or, as `params`, a mapping of plain tensors. A model's trained
parameters and its buffers are merged, and its frozen parameters are only compared between sites.
Wrappers such as DDP and `torch.compile` add prefixes to the names of tensors, so the run uses names
without them (`tensors/describe.py`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from atoll.learner.distributed.weights import Weights
from atoll.learner.distributed.zero import ZeroSteps, ZeroWeights, engine_of
from atoll.learner.errors import JoinError
from atoll.learner.run_terms import RunTerms
from atoll.tensors import Layout
from atoll.tensors.describe import canonical_tensors, describe, tensors_of


@dataclass(frozen=True, slots=True)
class LocalModel:
    """The model, optimizers and tokenizer that this process passed to `join`."""

    model: nn.Module | None
    optimizers: Sequence[torch.optim.Optimizer]
    params: Mapping[str, Tensor] | None = None
    """The tensors to merge, if the script has chosen them itself."""
    tokenizer: Any = None
    engine: Any = None
    """The DeepSpeed engine, if its optimizer trains a copy of the weights."""

    def inside_deepspeed(self) -> LocalModel:
        """Return a copy that has the module inside a DeepSpeed engine as its model. If the engine
        trains its own copy of the weights, its optimizer also replaces the given ones.
        """
        engine = engine_of(self.parameters().values())
        model = self.model
        if type(model).__name__ == "DeepSpeedEngine":
            model = model.module  # type: ignore[assignment,union-attr]
        optimizers = self.optimizers if engine is None else [ZeroSteps.of(engine)]
        return replace(self, model=model, optimizers=optimizers, engine=engine)

    def weights(self) -> Weights:
        """Where this process keeps the values to merge."""
        if self.engine is not None:
            return ZeroWeights(self.tensors(), self.engine)
        return Weights(self.tensors(), self.model)

    def frozen(self) -> Mapping[str, Tensor]:
        """The tensors that aren't merged, but have to be the same at every site."""
        return {} if self.model is None or self.params is not None else describe(self.model).frozen

    def parameters(self) -> Mapping[str, Tensor]:
        """`params`, or else all of the model's parameters, under the script's own names."""
        if self.params is not None:
            return self.params
        if self.model is not None:
            return dict(self.model.named_parameters())
        raise JoinError("there is nothing to merge: pass a model, or params={name: tensor}")

    def tensors(self) -> Mapping[str, Tensor]:
        """The tensors to merge, under the names that the run uses."""
        if self.params is not None:
            return canonical_tensors(self.params)
        assert self.model is not None, "one of the two is given"
        return tensors_of(self.model)

    def layout(self, terms: RunTerms, embeddings: Sequence[str]) -> Layout:
        """List the whole model's tensors, even if this process only has a shard, and divide them
        into the run's P fragments. The digests of frozen tensors are left blank. `embeddings` names
        the embedding tables among `params`; a model's own are found by their class.
        """
        if self.params is not None:
            return Layout.from_tensors(self.params, terms.protocol.P, embeddings)
        assert self.model is not None, "one of the two is given"
        blank_digests = dict.fromkeys(self.frozen(), "")
        return Layout.from_specs(describe(self.model).specs, terms.protocol.P, blank_digests)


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
