"""Refuses optimizers that would undo merges.

New versions are written into the model's tensors. Some optimizers would overwrite them: those that
train other tensors, such as fp32 copies, and those that keep copies of the parameters in their
state and write them back (schedule-free, Lookahead). Such copies are detected because their values
are close to the parameters. Once training has started, the check never waits for a device.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice

import torch
from torch import Tensor
from torch.optim import Optimizer

from atoll.learner.device_scalars import DeviceScalars
from atoll.learner.errors import OptimizerError
from atoll.tensors.shards import local_shard

CHECK_AFTER = (1, 32)
"""The steps after which to look for copies. Most state exists after the first step, but Lookahead's
takes about five steps.
"""
NEAR = 0.5
"""State this close to the parameters, relative to their norm, counts as a copy. Real copies stay
below 0.3 for a long time; moments are at 0.9 or above.
"""
HARMLESS = ("ax", "p0", "momentum_buffer", "exp_avg")
"""State to ignore: copies that ASGD and Prodigy never write back, and averages of gradients. An
average can be close to the parameters if weight decay is large, or if the loss is the square of the
parameters."""
NUM_TENSORS, VALUES_PER_TENSOR = 8, 64
"""How much to compare. A few values are enough, because such optimizers copy every parameter."""
log = logging.getLogger("atoll.learner")


def refuse_unrelated(
    optimizers: Sequence[Optimizer], merged: Iterable[Tensor], is_split: bool = False
) -> None:
    """Raise if an optimizer trains none of the merged tensors. If it also trains others, warn. For
    a `SplitModel`, raise then too, because its list is probably incomplete.
    """
    addresses = sorted(addresses_of(merged))
    for optimizer in optimizers:
        # A process may have only empty shards of an optimizer's parameters.
        trained = [each for each in parameters_of(optimizer) if local_shard(each).numel()]
        if trained and not any(contains_any(parameter, addresses) for parameter in trained):
            raise OptimizerError(
                f"{type(optimizer).__name__} trains none of the model's tensors: it belongs to "
                "another model, trains fp32 copies, or was made before the model was sharded. Pass "
                "this model's optimizer, made after fully_shard, or pass the copies as "
                "params={name: tensor} or in an atoll.SplitModel"
            )
        unmerged = [
            str(tuple(parameter.shape))
            for parameter in trained
            if parameter.requires_grad and not contains_any(parameter, addresses)
        ]
        if unmerged and is_split:
            raise OptimizerError(
                f"{type(optimizer).__name__} trains parameters that aren't in the SplitModel, with "
                f"shapes {', '.join(unmerged[:NUM_TENSORS])}: add an atoll.Piece for each"
            )
        if unmerged:
            log.warning(
                "%s also trains parameters that aren't part of the model, with shapes %s. They "
                "won't be merged, unless you make them part of the model",
                type(optimizer).__name__,
                ", ".join(unmerged[:NUM_TENSORS]),
            )


def addresses_of(tensors: Iterable[Tensor]) -> set[int]:
    """The tensors' addresses in memory. Tied tensors have the same address."""
    return {local_shard(tensor).data_ptr() for tensor in tensors}


def contains_any(tensor: Tensor, addresses: Sequence[int]) -> bool:
    """Whether one of these sorted addresses lies in a tensor's memory. An optimizer's flat tensor
    may contain many merged tensors, and needn't begin with one.
    """
    part = local_shard(tensor)
    index = bisect_left(addresses, part.data_ptr())
    num_bytes = part.numel() * part.element_size()
    return index < len(addresses) and addresses[index] < part.data_ptr() + num_bytes


def refuse_fp16(optimizers: Sequence[Optimizer]) -> None:
    """Raise if a built-in torch optimizer would ruin fp16 parameters in its first steps.

    These optimizers compute in fp16, where most squared gradients round to 0. So does an `eps` of
    1e-8, which leads to a division by 0. Optimizers from other libraries mostly compute in fp32.
    """
    smallest = torch.finfo(torch.float16).smallest_normal
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            eps = group.get("eps")
            underflows = isinstance(eps, float) and eps < smallest
            in_fp16 = any(parameter.dtype == torch.float16 for parameter in group["params"])
            if underflows and in_fp16 and type(optimizer).__module__.startswith("torch.optim."):
                raise OptimizerError(
                    f"the parameters are in fp16, so {type(optimizer).__name__} would divide by 0 "
                    f"(eps={eps:g} underflows) and produce NaNs: train in bf16 (model.bfloat16()), "
                    "or in fp32 (model.float()) under torch.autocast. Other sites can stay as "
                    "they are"
                )


class CopySearch:
    """Looks for copies of the parameters in optimizer state."""

    def __init__(self, optimizers: Sequence[Optimizer]):
        wrapped = [
            inner
            for outer in optimizers
            for inner in vars(outer).values()
            if isinstance(inner, Optimizer)
        ]
        self._optimizers = (*optimizers, *wrapped)
        self._distances = DeviceScalars()
        """The distances that are on their way from the GPU, each keyed by its error message."""

    def stepped(self, step: int) -> None:
        """Call this after each step, counted from 1. Raises when copies are found."""
        if step in CHECK_AFTER:
            self._measure()
        if self._distances:
            self._raise_if_close(self._distances.take())

    def check_and_wait(self) -> None:
        """Check now, waiting for the device. Raises if copies are found."""
        self._measure()
        self._raise_if_close(self._distances.wait_and_take())

    def _measure(self) -> None:
        """Start computing how far each kind of state is from the parameters, without waiting."""
        for optimizer in self._optimizers:
            what = f"{type(optimizer).__name__} keeps copies of the parameters"
            found = {
                f"{what} ({key!r})": distance for key, distance in _distances(optimizer).items()
            }
            if found:
                self._distances.give(found)

    def _raise_if_close(self, found: Iterable[dict[str, float]]) -> None:
        for what, distance in chain.from_iterable(group.items() for group in found):
            if distance < NEAR:
                raise OptimizerError(
                    f"{what}, and those would overwrite the merged values. Instead of a "
                    "schedule-free optimizer, use AdamW with atoll.lr_lambda; instead of fp32 "
                    "copies, use fp32 parameters under autocast. If your optimizer never writes "
                    "its copies back, join without passing the optimizer"
                )


@torch.no_grad()
def _distances(optimizer: Optimizer) -> dict[str, Tensor]:
    """For each key in the optimizer's state, its relative distance from the parameters. Only a few
    values of a few tensors are compared.
    """
    pairs: dict[str, list[tuple[Tensor, Tensor]]] = {}
    trained = (
        parameter for parameter in parameters_of(optimizer) if optimizer.state.get(parameter)
    )
    for parameter in islice(trained, NUM_TENSORS):
        shard = local_shard(parameter)
        weights = _sample(shard)
        for key, state in optimizer.state[parameter].items():
            value = local_shard(state) if isinstance(state, Tensor) else state
            # Exclude subclasses: some libraries have quantized tensors, which can't be sliced.
            if type(value) is not Tensor or not value.is_floating_point() or not value.dim():
                continue
            if value.shape == shard.shape:
                # Moving it may wait for a device. But then the optimizer also does, at every step.
                stored = _sample(value).to(weights.device)
            else:  # it is no copy, so count it as far away
                stored = torch.zeros_like(weights)
            pairs.setdefault(key, []).append((weights, stored))
    found = {}
    for key, samples in pairs.items():
        if key not in HARMLESS:
            device = samples[0][0].device  # the layers may be on different GPUs
            weights = torch.cat([sample.to(device) for sample, _ in samples])
            stored = torch.cat([sample.to(device) for _, sample in samples])
            found[key] = (stored - weights).norm() / weights.norm()
    return found


def _sample(tensor: Tensor) -> Tensor:
    return tensor.detach().reshape(-1)[:VALUES_PER_TENSOR].float()


def parameters_of(optimizer: Optimizer) -> Iterator[Tensor]:
    """The parameters in all of an optimizer's groups."""
    for group in optimizer.param_groups:
        yield from group["params"]
