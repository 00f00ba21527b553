"""The maths: how a model is split into fragments, and how fragments are merged and published.

No I/O, no clock, no randomness, no decisions. What this package exports works without torch.
Merging starts in `merge.FragmentMerger`.
"""

from atoll.tensors.layout import Layout, first_difference
from atoll.tensors.pieces import FragmentLayout, Kind, Piece, Strategy, TensorSpec

__all__ = [
    "FragmentLayout",
    "Kind",
    "Layout",
    "Piece",
    "Strategy",
    "TensorSpec",
    "first_difference",
]
