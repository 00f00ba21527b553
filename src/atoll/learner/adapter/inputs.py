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
from typing import NamedTuple

import torch
from torch import Tensor

from atoll.core.received import WINDOW_BATCHES, Received, is_worth_comparing, window_of
from atoll.learner.device_scalars import DeviceScalars
from atoll.tensors.shards import is_sharded

MOST_VALUES = 2**16
"""A checksum covers only about this many evenly spaced values of a larger tensor."""
HASH_MULTIPLIER = 0x2545F4914F6CDD1D


class _PendingWindow(NamedTuple):
    """A finished window, whose checksums are being copied from the device."""

    first_batch: int
    salt: str
    names_by_batch: list[list[str]]
    """For each of its batches, the names of that batch's checksums."""


class Inputs:
    """Keeps `received` up to date. Call `see` with each training batch, and `end_step` after each
    step.

    Without a `key`, samples are only counted. `replicas` is the site's number of data-parallel
    processes, each of which is assumed to receive as many samples as this one.
    """

    def __init__(self, key: str, replicas: int) -> None:
        self._key, self._replicas = key.encode(), replicas
        self.received = Received()
        """What the site reports to the syncer: sample counts, and the last window's checksum."""
        self.prefetched_steps = 0
        """How many of the first steps may have batches from before the site joined. The
        caller sets this.
        """
        self._num_batches = 0
        self._num_steps = 0
        self._step_shapes: list[torch.Size] = []
        self._open_windows: dict[int, list[dict[str, Tensor]]] = {}
        """The batches of each unfinished window, by the number of its first batch. A batch is
        kept as one named checksum for each of its tensors.
        """
        self._copies = DeviceScalars()
        """A queue that copies groups of named numbers from the device, here one for each window."""
        self._pending: list[_PendingWindow] = []
        """The windows in `_copies`, in the same order."""

    def see(self, batch: object) -> None:
        """Record a training batch. Tensors that were computed from the weights are ignored."""
        tensors = [tensor for tensor in tensors_in(batch) if _is_data(tensor)]
        if not tensors:
            return
        self._step_shapes.append(tensors[0].shape)
        number = self._num_batches
        self._num_batches += 1
        first_batch = window_of(number)  # None between two windows
        if self._key and first_batch is not None:
            checksums = {f"{number}/{i}": _checksum(tensor) for i, tensor in enumerate(tensors)}
            self._open_windows.setdefault(first_batch, []).append(checksums)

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
        for checksums in self._copies.take():  # those that have arrived, oldest first
            self._record_window(self._pending.pop(0), checksums)
        return shapes

    def _copy_finished_windows(self, salt: str) -> None:
        """Start copying the checksums of each finished window from the device."""
        for first_batch in list(self._open_windows):
            if self._num_batches < first_batch + WINDOW_BATCHES:
                continue
            batches = self._open_windows.pop(first_batch)
            if self._num_steps > self.prefetched_steps:
                checksums = {name: value for batch in batches for name, value in batch.items()}
                self._copies.give(checksums)
                names_by_batch = [list(batch) for batch in batches]
                self._pending.append(_PendingWindow(first_batch, salt, names_by_batch))

    def _record_window(self, window: _PendingWindow, checksums: Mapping[str, float]) -> None:
        """Combine a window's checksums into one, and put it in `received`."""
        batches = [tuple(checksums[name] for name in names) for names in window.names_by_batch]
        if is_worth_comparing(batches):
            keyed = hmac.new(self._key, repr((window.salt, batches)).encode(), "sha256")
            checksum = f"{window.salt}-{keyed.hexdigest()[:16]}"
            self.received = self.received._replace(window=window.first_batch, checksum=checksum)


def _is_data(tensor: Tensor) -> bool:
    """Whether a tensor is an input that `_checksum` can read, and has a batch dimension."""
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
