"""Observes what a model receives, without waiting for the GPU: how many samples, and checksums.

The syncer compares the checksums to detect sites that train on the same batches. They cover only a
few *windows* of `WINDOW_BATCHES` consecutive batches (`core/received.py`). Each batch's checksum is
computed on its device, and read at a later step. A window's checksum is keyed with a secret of the
run, so it tells outsiders nothing about the data.

A window is left out if equal checksums at two sites would prove nothing:

    its batches were prefetched before the site joined    they are the same everywhere
    fewer than half of its batches are different          as with a tiny dataset
"""

from __future__ import annotations

import hmac
from collections.abc import Iterator, Mapping
from dataclasses import fields
from itertools import groupby

import torch
from torch import Tensor

from atoll.core.received import WINDOW_BATCHES, Received, is_worth_comparing, window_of
from atoll.learner.device_scalars import DeviceScalars
from atoll.tensors.shards import is_sharded

MOST_VALUES = 2**16
"""A checksum covers only about this many evenly spaced values of a larger tensor."""
HASH_MULTIPLIER = 0x2545F4914F6CDD1D


class Inputs:
    """Keeps `received` up to date. Call `see` with each training batch, and `end_step` after each
    step.

    Without a `key`, samples are only counted. `replicas` is the site's number of data-parallel
    processes, each of which is assumed to receive as many samples as this one.
    """

    def __init__(self, key: str, replicas: int) -> None:
        self._key, self._replicas = key.encode(), replicas
        self.received = Received()
        self.prefetched_steps = 0
        """How many of the first steps may have batches from before the site joined."""
        self._num_batches = 0
        self._num_steps = 0
        self._step_shapes: list[torch.Size] = []
        self._checksums: dict[str, Tensor] = {}
        """The checksums of windows that aren't finished, keyed by "batch number/tensor number"."""
        self._scalars = DeviceScalars()
        """A queue of finished windows, whose checksums are being copied from the GPU."""
        self._pending: list[tuple[int, str]] = []
        """The first batch number and the salt of each window in `_scalars`."""

    def see(self, batch: object) -> None:
        """Record a training batch. Tensors that were computed from the weights are ignored."""
        tensors = [tensor for tensor in tensors_in(batch) if _is_data(tensor)]
        if not tensors:
            return
        self._step_shapes.append(tensors[0].shape)
        number = self._num_batches
        self._num_batches += 1
        if self._key and window_of(number) is not None:
            for index, tensor in enumerate(tensors):
                self._checksums[f"{number}/{index}"] = _checksum(tensor)

    def end_step(self, salt: str = "") -> list[torch.Size]:
        """Update `received`. Returns the shape of the first input in each of the step's batches.

        Windows with a different `salt`, such as those from different epochs, never match.
        """
        shapes, self._step_shapes = self._step_shapes, []
        self._num_steps += 1
        num_samples = self._replicas * sum(shape[0] for shape in shapes)
        before = self.received
        self.received = before._replace(
            num_samples=before.num_samples + num_samples,
            first_step_samples=before.first_step_samples or num_samples,
        )
        self._copy_finished_windows(salt)
        for checksums in self._scalars.take():
            self._record_window(checksums)
        return shapes

    def _copy_finished_windows(self, salt: str) -> None:
        """Start copying the checksums of each finished window from the device."""
        # `window_of` gives the number of the first batch in a batch's window.
        by_window = groupby(list(self._checksums), lambda name: window_of(_batch_of(name)))
        for first_batch, names in by_window:
            if first_batch is not None and first_batch + WINDOW_BATCHES <= self._num_batches:
                checksums = {name: self._checksums.pop(name) for name in names}
                if self._num_steps > self.prefetched_steps:
                    self._scalars.give(checksums)
                    self._pending.append((first_batch, salt))

    def _record_window(self, checksums: Mapping[str, float]) -> None:
        """Combine the checksums of the oldest pending window into one, and put it in `received`."""
        first_batch, salt = self._pending.pop(0)
        by_batch = groupby(checksums.items(), lambda item: _batch_of(item[0]))
        batches = [tuple(value for _, value in items) for _, items in by_batch]
        if is_worth_comparing(batches):
            keyed = hmac.new(self._key, repr((salt, batches)).encode(), "sha256")
            checksum = f"{salt}-{keyed.hexdigest()[:16]}"
            self.received = self.received._replace(window=first_batch, checksum=checksum)


def _batch_of(name: str) -> int:
    return int(name.partition("/")[0])


def _is_data(tensor: Tensor) -> bool:
    is_plain = tensor.layout == torch.strided and not (tensor.is_nested or is_sharded(tensor))
    return is_plain and tensor.dim() > 0 and tensor.grad_fn is None and not tensor.is_complex()


def _checksum(tensor: Tensor) -> Tensor:
    """Compute a checksum in integer arithmetic, so that it is the same on every kind of device.
    Floats are first rounded to bf16, so fp32 and bf16 inputs agree too.
    """
    stride = tensor.numel() // MOST_VALUES | 1  # odd, so that it doesn't stay in a few columns
    values = tensor.detach().flatten()[::stride]
    if values.is_floating_point():
        values = values.to(torch.bfloat16).contiguous().view(torch.int16)
    # Weight each value with a hash of its position, so that the order matters.
    places = torch.arange(1, len(values) + 1, device=values.device) * HASH_MULTIPLIER
    return (values.long() * (places ^ (places >> 32))).sum()


def tensors_in(batch: object) -> Iterator[Tensor]:
    """Yield the tensors in a batch, also from nested lists, tuples, dicts and dataclasses."""
    if isinstance(batch, Tensor):
        yield batch
    elif isinstance(batch, Mapping):
        yield from tensors_in(list(batch.values()))
    elif hasattr(type(batch), "__dataclass_fields__"):
        yield from tensors_in([getattr(batch, field.name, None) for field in fields(batch)])  # type: ignore[arg-type]
    elif isinstance(batch, list | tuple):
        for part in batch:
            yield from tensors_in(part)
