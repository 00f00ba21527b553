"""Helpers that treat plain and sharded tensors alike.

There are two kinds of sharded tensors. A DTensor has the shape of the whole tensor, but holds only
this process's part. DeepSpeed's ZeRO-3 leaves an empty parameter in the model, with the real shape
in `ds_shape`. Both are recognized by their attributes, so that neither has to be imported.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from math import prod

import torch
from torch import Tensor


def local_shard(tensor: Tensor) -> Tensor:
    """The part of a tensor that this process has."""
    if is_sharded(tensor):
        with torch.no_grad():
            part: Tensor = tensor.to_local()  # type: ignore[attr-defined]
            return part
    return tensor


def shape_of(tensor: Tensor) -> tuple[int, ...]:
    """The shape of the whole tensor. DeepSpeed's ZeRO-3 leaves an empty one in its place."""
    return tuple(getattr(tensor, "ds_shape", tensor.shape))


def num_values(tensors: Mapping[str, Tensor]) -> int:
    """The total number of values in these tensors, counting sharded tensors in full."""
    return sum(prod(shape_of(tensor)) for tensor in tensors.values())


def place_of(tensor: Tensor) -> int:
    """A key for a tensor's memory, which tied tensors share: its address, or its id if it is
    empty. Views that begin at the same address have the same key, even if their shapes differ.
    """
    address = local_shard(tensor).data_ptr() if tensor.numel() else 0
    return address or id(tensor)


def is_sharded(tensor: Tensor) -> bool:
    """Whether a tensor is a DTensor."""
    return hasattr(tensor, "full_tensor")


@contextmanager
def gathered(tensor: Tensor) -> Iterator[Tensor]:
    """Provide the whole tensor, gathering it if it is a DTensor, or sharded by ZeRO-3 or FSDP1."""
    if hasattr(tensor, "gather_whole"):  # a placeholder from `learner/distributed/fsdp1.py`
        yield tensor.gather_whole()
    elif hasattr(tensor, "ds_shape"):
        with sys.modules["deepspeed"].zero.GatheredParameters(tensor):
            yield tensor
    else:
        yield tensor.full_tensor() if is_sharded(tensor) else tensor  # type: ignore[attr-defined]
