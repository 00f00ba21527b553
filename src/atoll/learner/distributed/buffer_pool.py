"""The buffers through which a learner's process copies fragments to and from its model.

A *cut* copies a fragment (a group of the model's tensors) into a buffer, for upload. An *install*
decodes a merged version into a buffer, and writes that to the model. A buffer has room for the
*slices* (ranges of tensors) that this process owns in any one fragment.

The few buffers are allocated while joining, and each operation borrows one. If the GPU has room for
only a few, cuts get one more in pinned host memory. If no buffer is free, the next operation waits
in the background.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate

import torch
from torch import Stream, Tensor

from atoll.core.arithmetic import round_up
from atoll.learner.distributed.devices import HOST, training_stream
from atoll.learner.distributed.division import Slice
from atoll.learner.distributed.shard import Dtypes, Staging
from atoll.tensors.needs import MAX_BUFFERS, num_buffers

SLICE_ALIGN_BYTES = 16
"""Slices are aligned in a buffer, so that it can be viewed in any dtype."""


@dataclass(eq=False)
class FragmentBuffer:
    """Memory for this process's values of one fragment."""

    raw: Tensor
    """Untyped bytes, enough for the largest fragment."""
    is_for_installs: bool
    """Whether installs may use it too. Cuts may use any buffer."""
    views: dict[int, Staging] = field(default_factory=dict)
    """The cached results of `BufferPool.staging`, by fragment."""


class BufferPool:
    """Lends out the buffers. After `allocate`, any thread may use it.

    `slices` has this process's slices of each fragment. `num_held` is how many of the model's
    values the process has, which limits how much memory the buffers may take.
    """

    def __init__(self, slices: Sequence[Sequence[Slice]], dtypes: Dtypes, num_held: int):
        self._slices, self._dtypes = slices, dtypes
        self.own_bytes = [self._offsets(fragment)[-1] for fragment in range(len(slices))]
        """For each fragment, the size of the slices that this process owns."""
        self.buffer_bytes = max(self.own_bytes)
        """The size of each buffer."""
        self.num_buffers = num_buffers(self.buffer_bytes, num_held)
        """How many buffers are on the device."""
        self._free: list[FragmentBuffer] = []
        self._freed = threading.Condition()
        """Guards `_free` and `_is_stopped`."""
        self._is_stopped = False

    def allocate(self, device: torch.device, side: Stream | None) -> None:
        """Allocate the buffers for a model on `device`. `side` is the stream that will use them, or
        None without a GPU. Raises ValueError if the device is too full.
        """
        has_gpu = side is not None
        for _ in range(self.num_buffers):
            raw = self._new_buffer(device if has_gpu else HOST, pin_memory=False)
            if side is not None:
                raw.record_stream(side)
            self._free.append(FragmentBuffer(raw, is_for_installs=True))
        if self.num_buffers < MAX_BUFFERS:  # add one on the host; with a GPU, only for cuts
            raw = self._new_buffer(HOST, pin_memory=has_gpu)
            self._free.append(FragmentBuffer(raw, is_for_installs=not has_gpu))
        if side is not None:
            side.wait_stream(training_stream(device))

    def _new_buffer(self, device: torch.device, pin_memory: bool) -> Tensor:
        """Zeroing the buffer makes the OS provide its pages now, and not during a step."""
        try:
            return torch.zeros(
                self.buffer_bytes, dtype=torch.uint8, device=device, pin_memory=pin_memory
            )
        except torch.OutOfMemoryError as error:
            self._free.clear()
            raise ValueError(
                f"{device} is too full: Atoll needs {self.num_buffers} buffers of "
                f"{self.buffer_bytes / 1e9:.2f} GB there. Free that much, shard the model over "
                "more devices, or start the run with more fragments ([protocol] P)"
            ) from error

    def take(self, for_install: bool) -> FragmentBuffer | None:
        """Wait for a free buffer; None after `stop`. Cuts prefer the buffer in host memory."""
        with self._freed:
            while not self._is_stopped:
                usable = [free for free in self._free if free.is_for_installs or not for_install]
                if usable:
                    taken = min(usable, key=lambda buffer: buffer.is_for_installs)
                    self._free.remove(taken)
                    return taken
                self._freed.wait()
        return None

    def stop(self) -> None:
        """Make `take` return now."""
        with self._freed:
            self._is_stopped = True
            self._freed.notify_all()

    def give_back(self, buffer: FragmentBuffer) -> None:
        """Free a buffer that no stream uses any more."""
        with self._freed:
            self._free.insert(0, buffer)
            self._freed.notify_all()  # a waiting install can't use every buffer

    def staging(self, buffer: FragmentBuffer, fragment: int) -> Staging:
        """Views of a buffer, one for each slice of a fragment that this process owns."""
        if fragment not in buffer.views:
            views = {}
            # Not strict: the offsets end with the total size.
            for slice_, start in zip(self._slices[fragment], self._offsets(fragment), strict=False):
                dtype = self._dtypes[slice_.name]
                stop = start + slice_.numel * dtype.itemsize
                views[slice_] = buffer.raw[start:stop].view(dtype)
            buffer.views[fragment] = views
        return buffer.views[fragment]

    def _offsets(self, fragment: int) -> list[int]:
        """Where each own slice starts in a buffer, in bytes, followed by the total size."""
        sizes = (
            slice_.numel * self._dtypes[slice_.name].itemsize for slice_ in self._slices[fragment]
        )
        return [0, *accumulate(round_up(size, SLICE_ALIGN_BYTES) for size in sizes)]
