"""Puts the site's model together from the pieces that its processes have listed.

This needs no syncer, so a model that is split wrongly is refused before it can become the run's.
All of a site's processes call `site_model` together. `ranks.agreed(f)` runs `f` in every process,
and raises JoinError in all if it fails in any. `ranks.exchange(value)` gathers a value from each.
"""

from __future__ import annotations

from collections import ChainMap, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec
from torch import Tensor

from atoll.learner.distributed.boxes import Box, Boxes, teams_of
from atoll.learner.distributed.copy_check import CopyCheck
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.local_model import Listing
from atoll.tensors import TensorSpec
from atoll.tensors.frozen_digest import digest
from atoll.tensors.shards import num_values

NOT_SPLIT = (
    "Every process needs the whole model, either replicated or sharded. For a pipeline, pass "
    "atoll.SplitModel([stage_module]) to atoll.join: see docs/guides/split-models.md"
)


@dataclass(frozen=True, slots=True)
class SiteModel:
    """The union of all processes' pieces. Only `own` and `copy_check` differ between processes."""

    own: Listing
    specs: Sequence[TensorSpec]
    """The merged tensors, in the order in which the processes have listed them."""
    dtypes: Mapping[str, str]
    """The dtype of each tensor's pieces, such as "bfloat16"."""
    boxes_by_rank: Sequence[Boxes]
    frozen_digests: Mapping[str, str]
    num_frozen_values: int
    copy_check: CopyCheck


class _ProcessList(msgspec.Struct, frozen=True):
    """What a process tells the others about its tensors, by name."""

    specs: dict[str, TensorSpec]
    dtypes: dict[str, str]
    boxes: dict[str, list[Box]]
    frozen_numels: dict[str, int]


msgspec.json.Decoder(_ProcessList)  # msgspec may crash if two threads race to first use a class


def site_model(ranks: Ranks | Alone, own: Listing, is_split: bool) -> SiteModel:
    """Combine the processes' lists. Raises JoinError if they don't make one model. Unless the
    script has said that the model `is_split`, every process must list every tensor.
    """
    weights = own.weights
    dtypes = {name: str(dtype).removeprefix("torch.") for name, dtype in weights.dtypes.items()}
    frozen_numels = {name: num_values({name: tensor}) for name, tensor in own.frozen.items()}
    mine = _ProcessList(weights.specs, dtypes, weights.boxes, frozen_numels)
    lists = msgspec.convert(ranks.exchange(msgspec.to_builtins(mine)), list[_ProcessList])
    ranks.agreed(lambda: _compare_with_earlier(mine, lists[: ranks.rank], is_split))

    specs = {name: spec for each in lists for name, spec in each.specs.items()}
    buffers_last = sorted(specs.values(), key=lambda spec: spec.is_buffer)
    boxes_by_rank = [each.boxes for each in lists]
    copy_check = CopyCheck(
        ranks, weights, ranks.agreed(lambda: teams_of(specs.values(), boxes_by_rank))
    )
    copy_check.check_now()
    return SiteModel(
        own=own,
        specs=buffers_last,
        dtypes=ChainMap(*(each.dtypes for each in lists)),
        boxes_by_rank=boxes_by_rank,
        frozen_digests=_digests(ranks, own.frozen, lists),
        num_frozen_values=sum(ChainMap(*(each.frozen_numels for each in lists)).values()),
        copy_check=copy_check,
    )


def _compare_with_earlier(
    own: _ProcessList, earlier: Sequence[_ProcessList], is_split: bool
) -> None:
    """Raise ValueError if this process disagrees with one of a lower rank about a tensor."""
    for rank, other in enumerate(earlier if is_split else earlier[:1]):
        names = [*own.specs, *own.frozen_numels, *other.specs, *other.frozen_numels]
        for name in names:
            here, there = _state_of(name, own), _state_of(name, other)
            if here != there and not (is_split and None in (here, there)):
                raise ValueError(
                    f"this process has a different model than rank {rank}: {name} is "
                    f"{here or 'missing'} in this process, but {there or 'missing'} in rank {rank}"
                    + ("" if is_split else f". {NOT_SPLIT}")
                )


def _state_of(name: str, process: _ProcessList) -> str | None:
    """Describe a tensor, as in "a float32 matrix of shape [8, 4]". None if it isn't listed."""
    if name not in process.specs:
        return "frozen" if name in process.frozen_numels else None
    spec = process.specs[name]
    kind = "buffer" if spec.is_buffer else spec.kind
    return f"a {process.dtypes[name]} {kind} of shape {list(spec.shape)}"


def _digests(
    ranks: Ranks | Alone, frozen: Mapping[str, Tensor], lists: Sequence[_ProcessList]
) -> dict[str, str]:
    """Compute the digests of the frozen tensors. A base model is large, so the processes that have
    a tensor take turns.
    """
    holders = defaultdict[str, list[int]](list)
    for rank, each in enumerate(lists):
        for name in each.frozen_numels:
            holders[name].append(rank)

    def own_digests() -> dict[str, str]:
        own = {}
        for number, (name, among) in enumerate(holders.items()):
            if name in frozen:
                is_my_turn = among[number % len(among)] == ranks.rank
                found = digest(name, frozen[name], is_my_turn)  # all holders gather the tensor
                if is_my_turn:
                    own[name] = found
        return own

    by_name = ChainMap(*ranks.exchange(ranks.agreed(own_digests)))
    return {name: by_name[name] for name in holders}
