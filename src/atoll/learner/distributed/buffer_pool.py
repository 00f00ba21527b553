"""The buffers through which a learner's process copies fragments to and from its model.

A *cut* copies a fragment (a group of the model's tensors) into a buffer, for upload. An *install*
decodes a merged version into a buffer, and writes that to the model. `model_access.py` allocates
the few buffers while joining, and each operation borrows one.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, field

from torch import Tensor

from atoll.learner.distributed.shard import Staging


@dataclass(eq=False)
class FragmentBuffer:
    """Memory for this process's values of one fragment."""

    raw: Tensor
    """Untyped bytes, enough for the largest fragment."""
    is_for_installs: bool
    """Whether installs may use it too. Cuts may use any buffer."""
    views: dict[int, Staging] = field(default_factory=dict)
    """The cached results of `ModelAccess.staging`, by fragment."""


class BufferPool:
    """The free buffers. Once it is filled, any thread may use it."""

    def __init__(self) -> None:
        self._free: list[FragmentBuffer] = []
        self._freed = threading.Condition()
        """Guards `_free` and `_is_stopped`."""
        self._is_stopped = False

    def add(self, buffer: FragmentBuffer) -> None:
        """Add a new buffer, before other threads use the pool."""
        self._free.append(buffer)

    def clear(self) -> None:
        """Drop the buffers again, if there isn't enough memory for all of them."""
        self._free.clear()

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
