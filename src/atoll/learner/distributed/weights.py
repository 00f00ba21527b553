"""Looks up this process's local part of each tensor that is merged.

`Weights` covers plain models, DDP, FSDP2 and tensor parallelism. `zero.py` has a subclass for
DeepSpeed.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence

from torch import Tensor, nn

from atoll.learner.distributed.division import Box, Boxes
from atoll.tensors.shards import is_sharded, local_shard


class Weights(Mapping[str, Tensor]):
    """Maps each tensor's name to its local shard, which is looked up again on every access.

    Caching the shards wouldn't work. Moving a model replaces its buffers and, under FSDP2, the
    shards inside its parameters. Some modules also replace a buffer at every step.
    """

    def __init__(self, tensors: Mapping[str, Tensor], model: nn.Module | None = None):
        self.given, self._model = dict(tensors), model
        names = {id(tensor): name for name, tensor in tensors.items()}
        self._buffer_owners: dict[str, tuple[nn.Module, str]] = {}
        for module in modules_of(model):
            for attribute, buffer in module.named_buffers(recurse=False):
                if id(buffer) in names:
                    self._buffer_owners.setdefault(names[id(buffer)], (module, attribute))
        self._is_sharded = any(map(is_sharded, tensors.values()))

    def __getitem__(self, name: str) -> Tensor:
        owner = self._buffer_owners.get(name)
        return local_shard(self.given[name] if owner is None else getattr(*owner))

    def __iter__(self) -> Iterator[str]:
        return iter(self.given)

    def __len__(self) -> int:
        return len(self.given)

    def box(self, name: str) -> Box:
        """Which part of the whole tensor this process has."""
        return Box.of(self.given[name])

    def update_model(self, names: Sequence[str], boxes: Sequence[Boxes]) -> None:
        """After these tensors were written, update the copies that the forward pass uses. All
        processes call this together. `boxes` says, by rank, which parts each process has.
        """
        if self._is_sharded:
            reshard(self._model)


def modules_of(model: nn.Module | None) -> list[nn.Module]:
    """A model and all its submodules. Empty for a script that merges bare tensors."""
    return [] if model is None else list(model.modules())


def reshard(model: nn.Module | None) -> None:
    """Make FSDP gather its parameters again, because the gathered copies may be out of date."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is None:
        return
    for module in modules_of(model):
        if isinstance(module, fsdp.FSDPModule):
            module.reshard()
