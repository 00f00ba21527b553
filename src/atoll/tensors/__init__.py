"""The tensor arithmetic: splits a model into fragments and tiles, and encodes and merges them.

A *fragment* is the part of the model that is merged in one round (`layout.py`). A *tile* is a chunk
of a fragment that is sent and stored as one file (`tiles.py`). `merge.py` has the merge rules.

No result depends on I/O, a clock or randomness. The names that this package exports work without
torch.
"""

from atoll.tensors.layout import Layout
from atoll.tensors.layout_difference import first_difference
from atoll.tensors.pieces import FragmentLayout, FragmentPiece, Kind, TensorSpec

__all__ = [
    "FragmentLayout",
    "FragmentPiece",
    "Kind",
    "Layout",
    "TensorSpec",
    "first_difference",
]
