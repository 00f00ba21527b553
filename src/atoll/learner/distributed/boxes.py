"""`Box`: where a process's piece lies in its tensor. `teams_of` checks that the boxes fit together.

A box is some rows under FSDP2, some columns under tensor parallelism, or both on a 2-D mesh. Under
ZeRO and FSDP1, it is a range of the flattened tensor. Megatron's distributed optimizer combines the
two, and has a range of a flattened block. A *position* is an index in the flattened whole tensor.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import prod
from typing import TypeVar

from torch import Tensor

from atoll.tensors import TensorSpec

Index = TypeVar("Index", int, Tensor)
Team = tuple[int, ...]
"""The ranks of the processes that have the same box."""
RULE = "The processes' pieces must cover each tensor, and two pieces must be identical or disjoint"


@dataclass(frozen=True, slots=True)
class Box:
    """A rectangular block of a tensor, or a range of that block's flattened values."""

    whole: tuple[int, ...]
    """The shape of the whole tensor."""
    start: tuple[int, ...]
    """The index in the whole tensor at which the block begins, in each dimension."""
    shape: tuple[int, ...]
    flat: tuple[int, int] | None = field(default=None, repr=False)
    """The start and stop in the flattened block; None for all of it. The `repr` leaves this out,
    because saved copies of a model are identified by it (`Division.fingerprint`)."""

    @property
    def numel(self) -> int:
        return self.flat[1] - self.flat[0] if self.flat else prod(self.shape)

    def num_before(self, position: int) -> int:
        """How many of the box's values come before this position in the flattened whole tensor.

        If the box is columns 2 and 3 of a 3 x 4 matrix, its positions are 2, 3, 6, 7, 10 and 11. So
        3 of its values come before position 7.
        """
        if position >= prod(self.whole):
            return self.numel
        count = 0
        for dim, (start, size) in enumerate(zip(self.start, self.shape, strict=True)):
            index, position = divmod(position, prod(self.whole[dim + 1 :]))
            # Count the block's whole rows (in this dimension) before the position's row. Only if
            # that row is in the block too, go on to count inside it.
            count += min(max(index - start, 0), size) * prod(self.shape[dim + 1 :])
            if not start <= index < start + size:
                break
        return min(max(count - self.flat[0], 0), self.numel) if self.flat else count

    def position(self, in_box: Index) -> Index:
        """Convert an index in the flattened box to an index in the flattened whole tensor. In the
        example of `num_before`, index 3 becomes position 7.
        """
        in_block = in_box + self.flat[0] if self.flat else in_box
        in_whole = in_box * 0  # an int or a tensor, like `in_box`
        for dim in reversed(range(len(self.shape))):
            index = in_block % self.shape[dim] + self.start[dim]
            in_whole = in_whole + index * prod(self.whole[dim + 1 :])
            in_block = in_block // self.shape[dim]
        return in_whole

    def block_meets(self, other: Box) -> bool:
        """Whether the two rectangular blocks have a value in common."""
        edges = zip(self.start, self.shape, other.start, other.shape, strict=True)
        return all(
            at < other_at + other_n and other_at < at + n for at, n, other_at, other_n in edges
        )


Boxes = Mapping[str, Sequence[Box]]
"""One process's boxes of each tensor, by the tensor's name. Other processes' tensors may be absent.
"""
Teams = Mapping[str, Mapping[Box, Team]]
"""The distinct boxes of each tensor, each with the ranks that have it."""


def teams_of(specs: Iterable[TensorSpec], boxes_by_rank: Sequence[Boxes]) -> Teams:
    """Find who has which box. Raises ValueError unless each value is in one distinct box."""
    teams = {}
    for spec in specs:
        found = teams[spec.name] = defaultdict[Box, Team](tuple)
        for rank, boxes in enumerate(boxes_by_rank):
            for box in boxes.get(spec.name, ()):
                if box.numel:
                    found[box] += (rank,)
        what = f"{spec.name} (shape {list(spec.shape)})"
        if _has_overlap(found):
            raise ValueError(f"two pieces of {what} overlap. {RULE}")
        if (numel := sum(box.numel for box in found)) != spec.numel:
            raise ValueError(
                f"the pieces of {what} have {numel} of its {spec.numel} values. {RULE}"
            )
    return teams


def _has_overlap(boxes: Iterable[Box]) -> bool:
    """Whether two boxes overlap. A site may have hundreds, so this goes through them in order, and
    only compares a box with the earlier ones that haven't ended before it begins.
    """
    unfinished: list[tuple[Box, int]] = []  # each with its last position
    for box in sorted(boxes, key=lambda box: box.position(0)):
        first = box.position(0)
        unfinished = [(earlier, last) for earlier, last in unfinished if last >= first]
        if any(box.block_meets(earlier) for earlier, _ in unfinished):
            return True
        unfinished.append((box, box.position(box.numel - 1)))
    return False


def as_saved(boxes: Boxes) -> dict[str, Box | list[Box]]:
    """The boxes as a site's copy of the model records them. A single box has no list around it,
    which keeps the copies from version 0.6 readable.
    """
    return {name: own[0] if len(own) == 1 else list(own) for name, own in boxes.items()}


def from_saved(saved: Mapping[str, Box | list[Box]]) -> Boxes:
    """The inverse of `as_saved`."""
    return {name: own if isinstance(own, list) else [own] for name, own in saved.items()}
