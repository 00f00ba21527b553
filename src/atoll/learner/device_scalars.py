"""Reads numbers from a GPU without waiting for it.

`step()` receives the token count and loss for a step that may not have run on the GPU yet. Reading
such a tensor would block until the step has run, so the tensor is copied to pinned memory and read
at a later step. At the end, `wait_and_take` waits for all values, so that none is lost.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping

import torch
from torch import Event, Tensor

from atoll.learner.distributed.devices import has_passed, has_streams, training_stream
from atoll.tensors.shards import is_sharded

Scalar = int | float | Tensor


class DeviceScalars:
    """A queue of groups of named numbers, some of which may still be on a GPU."""

    def __init__(self) -> None:
        self._pending: deque[tuple[dict[str, Scalar], Event | None]] = deque()
        """Each group, and the GPU event that completes when it has arrived in host memory."""

    def __len__(self) -> int:
        return len(self._pending)

    def give(self, group: Mapping[str, Scalar]) -> None:
        """Add a group, and start copying it from the device."""
        ready: Event | None = None
        taken: dict[str, Scalar] = {}
        for name, value in group.items():
            if isinstance(value, Tensor) and has_streams(value.device):
                pinned = torch.empty((), dtype=value.dtype, device="cpu", pin_memory=True)
                taken[name] = pinned.copy_(value.detach().reshape(()), non_blocking=True)
                stream = training_stream(value.device)
                if ready is not None:  # an earlier value may be on another GPU
                    stream.wait_event(ready)
                ready = stream.record_event()
            else:
                taken[name] = _number(value)
        self._pending.append((taken, ready))

    def take(self) -> list[dict[str, float]]:
        """Remove and return the groups that have arrived, oldest first. This never waits."""
        found = []
        while self._pending and has_passed(self._pending[0][1]):
            group, _ = self._pending.popleft()
            found.append({name: _number(value) for name, value in group.items()})
        return found

    def wait_and_take(self) -> list[dict[str, float]]:
        """Wait for the device, then remove and return all groups."""
        for _, ready in self._pending:
            if ready is not None:
                ready.synchronize()
        return self.take()


def _number(value: Scalar) -> float:
    return value.item() if isinstance(value, Tensor) else value


def one_number(value: object) -> Scalar | None:
    """A metric from the loop, detached from its graph; None if it isn't a single number.

    A sharded tensor doesn't count as a number: the loop has to call `full_tensor()` first.
    """
    if isinstance(value, Tensor):
        is_one = value.numel() == 1 and not is_sharded(value)
        return value.detach().reshape(()) if is_one else None
    try:
        return float(value)  # type: ignore[arg-type]
    except (TypeError, ValueError):
        return None


def finite_on_host(value: Scalar) -> float | None:
    """The value if it is finite and in host memory. Doesn't wait for a device."""
    if isinstance(value, Tensor) and (value.device.type != "cpu" or value.numel() != 1):
        return None
    number = float(value)
    return number if math.isfinite(number) else None


def finite_metrics(metrics: Mapping[str, Scalar]) -> dict[str, float]:
    """The metrics that are finite and in host memory."""
    numbers = {name: finite_on_host(value) for name, value in metrics.items()}
    return {name: number for name, number in numbers.items() if number is not None}
