"""The public types with which a process states its part of a model: `Piece` and `SplitModel`.

One rule covers every way to split a model. **Each process lists the pieces of named tensors that it
trains, and the site's model is their union.** The pieces must cover every tensor, and two pieces
are either disjoint or identical. Processes with the same piece must have the same values in it.

`module_pieces.py` makes that list for a torch module. docs/guides/split-models.md is the user's
guide.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass

from torch import Tensor, nn

UpdateModel = Callable[[Sequence[str]], None]
"""Called with the names of the tensors whose pieces Atoll has just written."""


@dataclass(frozen=True, slots=True, eq=False)
class Piece:
    """The part of one tensor that this process trains.

    A piece is a rectangular block of the whole tensor, or a range of the flattened block:

    ```python
    Piece("norm.weight", weight)  # the whole tensor
    Piece("up.weight", weight, whole_shape=(8, 4), offset=(4, 0))  # rows 4 to 7
    Piece("up.weight", shard, whole_shape=(8, 4), flat_start=20)  # from value 20 on
    ```
    """

    name: str
    """The tensor's name, which must be the same at every site. End the name of a norm layer's
    weight with `.weight`: Atoll tells a new model from a pretrained one by these weights."""
    values: Tensor | Callable[[], Tensor]
    """The memory that the optimizer updates, such as a view of its fp32 master weights. Atoll reads
    and writes it in place. If that memory may move, pass a function that returns it."""
    _: KW_ONLY
    whole_shape: Sequence[int] | None = None
    """The shape of the whole tensor. By default, the shape of `values`."""
    offset: Sequence[int] | None = None
    """The index in the whole tensor at which the block begins. By default, all zeros."""
    shape: Sequence[int] | None = None
    """The shape of the block. By default the shape of `values` or, with `flat_start`, the shape of
    the whole tensor."""
    flat_start: int | None = None
    """If `values` is only a range of the flattened block: the index at which the range begins."""
    is_embedding: bool = False
    """Whether the tensor is an embedding table. A new model merges those with a different rule.
    The run follows its first site in this."""
    is_buffer: bool = False
    """Whether the tensor is a statistic that no optimizer trains, such as BatchNorm's running mean.
    Its copies may differ between processes."""

    @property
    def tensor(self) -> Tensor:
        """The piece's current memory."""
        return (self.values if isinstance(self.values, Tensor) else self.values()).detach()


@dataclass(frozen=True, slots=True, eq=False)
class SplitModel:
    """This process's part of a model that is split over a site's processes. Pass it to `join` in
    place of the model.

    You don't need it for DDP, FSDP, DeepSpeed's ZeRO or DTensors, whose pieces Atoll finds itself.
    """

    parts: Sequence[Piece | nn.Module]
    """Pieces, or the modules of pipeline stages. A stage must use the whole model's names for its
    parameters. Only the frozen parameters of stages are compared between sites."""
    update_model: UpdateModel | None = None
    """Needed if the forward pass uses copies of the pieces, such as bf16 weights. After Atoll has
    written merged values, it calls this function in all processes together, with the same list of
    tensor names. That list may include tensors of which this process has no piece."""
