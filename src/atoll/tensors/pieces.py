"""The building blocks of a `Layout` (`layout.py`): tensors, pieces of tensors, and fragments.

A *fragment* is the part of the model that is merged in one round. It consists of *pieces*, and a
piece is a range of rows of one tensor. For example, a large embedding may be split into three
pieces in three fragments, while a bias is a single piece. These types hold names and shapes, never
values.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import prod
from typing import Literal

Kind = Literal["matrix", "vector", "embedding"]
QUANTIZED = "quantized"
"""The digest of a quantized frozen tensor. It matches any other digest (`frozen.py`)."""
LARGEST_KERNEL = 16
"""A 3-D tensor is a stack of matrices if its last two dimensions both exceed this. Otherwise it is
taken to be a convolution kernel.
"""


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """One merged tensor, with its canonical name and its global shape."""

    name: str
    shape: tuple[int, ...]
    kind: Kind
    is_buffer: bool = False
    """Buffers, such as BatchNorm statistics, are averaged without the outer optimizer."""

    @property
    def numel(self) -> int:
        return prod(self.shape)

    @property
    def num_rows(self) -> int:
        return self.shape[0] if self.shape else 1

    @property
    def row_numel(self) -> int:
        return prod(self.shape[1:])

    @property
    def stacked_columns(self) -> int:
        """Columns per matrix if this is a stack of matrices (such as experts); otherwise 0."""
        is_stack = len(self.shape) == 3 and min(self.shape[1:]) > LARGEST_KERNEL
        return self.shape[2] if is_stack else 0


@dataclass(frozen=True, slots=True)
class FragmentPiece:
    """Rows `row_start` to `row_stop` (exclusive) of a tensor, at `offset` in the flat fragment."""

    name: str
    kind: Kind
    is_buffer: bool
    row_start: int
    row_stop: int
    offset: int
    numel: int
    stacked_columns: int = 0
    """See `TensorSpec.stacked_columns`."""

    @property
    def stop(self) -> int:
        """Where the piece ends in the flat fragment (exclusive)."""
        return self.offset + self.numel

    @property
    def row_numel(self) -> int:
        return self.numel // (self.row_stop - self.row_start)


@dataclass(frozen=True, slots=True)
class FragmentLayout:
    """The pieces of one fragment, in model order. Together they form one flat fp32 vector."""

    pieces: tuple[FragmentPiece, ...]

    @property
    def numel(self) -> int:
        return self.pieces[-1].stop if self.pieces else 0

    @property
    def first_buffer(self) -> int:
        """The offset in the flat fragment at which the buffers begin, after all parameters."""
        return sum(piece.numel for piece in self.pieces if not piece.is_buffer)
