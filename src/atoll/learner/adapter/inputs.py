"""Observes what a model receives, without waiting for the GPU: how many samples, and checksums.

The syncer compares the checksums to detect sites that train on the same batches. They cover only a
few *windows* of `WINDOW_BATCHES` consecutive batches (`core/received.py`). Each batch's checksum is
computed on its device, and read at a later step. A window's checksum is keyed with a secret of the
run, so it tells outsiders nothing about the data.

Each tensor that varies between batches has a checksum of its own. One of them is the *main input*,
which holds the samples. Only if that is the same at two sites are they stopped. Masks, positions,
labels and noise may well be the same, so they are never the main input.

A window is left out if equal checksums at two sites would prove nothing:

    its batches were prefetched before the site joined    they are the same everywhere
    its main input differs in fewer than half of them     as with a tiny dataset
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor

from atoll.core.received import (
    MOST_TENSORS,
    WINDOW_BATCHES,
    Received,
    is_worth_comparing,
    window_of,
)
from atoll.learner.device_scalars import DeviceScalars
from atoll.learner.observing import Observing
from atoll.tensors.shards import is_sharded

Key = TypeVar("Key")
MOST_VALUES = 2**16
"""A checksum covers only about this many evenly spaced values of a larger tensor."""
HASH_MULTIPLIER = 0x2545F4914F6CDD1D
SEPARATE_CALLS = 4
"""For this many of a step's calls, the main input also gets a checksum of its own."""
NOT_SAMPLES = re.compile(
    r"mask|position|pos_ids|label|target|type_ids|seq_?len|lengths|noise(?!d)|timestep|sigma"
    r"|(^|/)(y|z|t|pos|eps|latent|h|hx|hidden|state)(/|$)"
)
"""Matches the usual names of the inputs that don't hold the samples."""


class _Batch(NamedTuple):
    """One call of a model in a window."""

    number: int
    model: int
    """Which of the site's models was called."""
    call: int
    """How many calls there were before it in its step."""
    checksums: dict[str, Tensor]
    """By the names of its tensors, with the likeliest main input first."""


class _PendingWindow(NamedTuple):
    """A finished window, whose checksums are being copied from the device."""

    first_batch: int
    salt: str
    batches: list[_Batch]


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
        self._open_windows: dict[int, list[_Batch]] = {}
        """The batches of each unfinished window, by the number of its first batch."""
        self._copies = DeviceScalars()
        """A queue that copies groups of named numbers from the device, here one for each window."""
        self._pending: list[_PendingWindow] = []
        """The windows in `_copies`, in the same order."""

    def see(self, batch: object, model: int = 0) -> None:
        """Record a training batch. Tensors that were computed from the weights are ignored."""
        with Observing("the model's inputs"):
            tensors = data_in(batch)
            if not tensors:
                return
            self._step_shapes.append(next(iter(tensors.values())).shape)
            number = self._num_batches
            self._num_batches += 1
            first_batch = window_of(number)  # None between two windows
            if self._key and first_batch is not None:
                checksums = {name: _checksum(tensors[name]) for name in [*tensors][:MOST_TENSORS]}
                self._open_windows.setdefault(first_batch, []).append(
                    _Batch(number, model, len(self._step_shapes) - 1, checksums)
                )

    def end_step(self, salt: str = "") -> list[torch.Size]:
        """Update `received`. Returns the shape of the main input in each of the step's batches.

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
        with Observing("the model's inputs"):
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
                self._copies.give(
                    {
                        f"{batch.number}/{name}": checksum
                        for batch in batches
                        for name, checksum in batch.checksums.items()
                    }
                )
                self._pending.append(_PendingWindow(first_batch, salt, batches))

    def _record_window(self, window: _PendingWindow, checksums: Mapping[str, float]) -> None:
        """Combine a window's checksums into one for each input, and put them in `received`."""
        by_input: dict[tuple[int, str], list[float]] = {}
        by_call: dict[tuple[int, str, int], list[float]] = {}
        for batch in window.batches:
            for name in batch.checksums:
                value = checksums[f"{batch.number}/{name}"]
                by_input.setdefault((batch.model, name), []).append(value)
                by_call.setdefault((batch.model, name, batch.call), []).append(value)
        by_input, by_call = _varying(by_input), _varying(by_call)
        # A GAN's two models each have a main input, and the sites are only alike if both are.
        main: dict[int, str] = {}
        for model, name in by_input:
            if not NOT_SAMPLES.search(name):
                main.setdefault(model, name)
        main_values = [(key[0], value) for key in main.items() for value in by_input[key]]
        if not is_worth_comparing(main_values):
            return
        # Its discriminator gets real and generated samples in turn, and only the real may be alike.
        calls = [(key, values) for key, values in by_call.items() if key[:2] in main.items()]
        inputs = [*calls[:SEPARATE_CALLS], *[*by_input.items()][:MOST_TENSORS]]

        def keyed(values: object) -> str:
            return hmac.new(self._key, repr((window.salt, values)).encode(), "sha256").hexdigest()

        self.received = self.received._replace(
            window=window.first_batch,
            checksum=f"{window.salt}-{keyed(main_values)[:16]}",
            input_checksums=tuple(keyed(each)[:12] for each in inputs),
        )


def _varying(series: dict[Key, list[float]]) -> dict[Key, list[float]]:
    return {key: values for key, values in series.items() if len(set(values)) > 1}


def data_in(batch: object) -> dict[str, Tensor]:
    """A batch's tensors that weren't computed from the weights, by name. The likeliest main input
    is first: it has a name that samples could have, and more than one dimension.
    """
    named = [(name, tensor) for name, tensor in _named_tensors(batch, "") if _is_data(tensor)]
    named.sort(key=lambda each: (bool(NOT_SAMPLES.search(each[0])), each[1].dim() < 2))
    return dict(named)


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
    return (tensor for _, tensor in _named_tensors(batch, ""))


def _named_tensors(batch: Any, name: str) -> Iterator[tuple[str, Tensor]]:
    """Yield each tensor with its path, such as "/queries/input_ids"."""
    if isinstance(batch, Tensor):
        yield name, batch
        return
    parts: Iterable[tuple[object, object]] = ()
    if isinstance(batch, Mapping):
        parts = batch.items()
    elif hasattr(type(batch), "__dataclass_fields__"):
        parts = ((field.name, getattr(batch, field.name, None)) for field in fields(batch))
    elif isinstance(batch, list | tuple):
        parts = enumerate(batch)
    for key, part in parts:
        yield from _named_tensors(part, f"{name}/{key}")
