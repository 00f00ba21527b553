"""Helpers for GPU streams and events. They use `torch.accelerator`, so that CUDA, ROCm and XPU
share one code path.

MPS can abort the process if two threads use it. So it is treated as a device without streams, which
only the training thread touches.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext

import torch
from torch import Event, Stream, accelerator

HOST = torch.device("cpu")
POLL_S = 0.001


def has_streams(device: torch.device) -> bool:
    """Whether work for this device is queued on streams, which any thread may use."""
    if device.type in ("cpu", "mps"):
        return False
    found = accelerator.current_accelerator()
    return found is not None and found.type == device.type


def side_stream(device: torch.device) -> Stream | None:
    """A new stream, whose work overlaps with training. None if the device has no streams."""
    return Stream(device) if has_streams(device) else None


def training_stream(device: torch.device) -> Stream:
    """This thread's current stream on a device, which may not be its current device."""
    return accelerator.current_stream(device)


@contextmanager
def on_stream(stream: Stream | None) -> Iterator[None]:
    """Queue work on this stream, from any thread."""
    if stream is None:
        yield
        return
    # A new thread starts on GPU 0. `with stream:` would switch back to it and create a context.
    with getattr(accelerator, "device_index", nullcontext)(stream.device.index):  # since torch 2.8
        before = training_stream(stream.device)
        accelerator.set_stream(stream)
        try:
            yield
        finally:
            accelerator.set_stream(before)


def has_passed(event: Event | None) -> bool:
    """Whether this event has completed. True for None."""
    return event is None or event.query()


def wait_for(events: Iterable[Event]) -> None:
    """Sleep until these events have completed. `Event.synchronize` would keep a core busy."""
    for event in events:
        while not event.query():
            time.sleep(POLL_S)
