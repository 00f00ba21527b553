"""A reader's copy of a published version of a fragment. Every copy has the same bits.

    published(v + 1) = published(v) + decode(increment)

The multiplication (inside decode) and the addition are rounded separately, never fused, so every
device gets the same result. `run_log/values.py` reads versions, and checks them.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping

from torch import Tensor

Computed = tuple[Tensor, Mapping[int, int]]
"""A version's values and checksums."""


class Published:
    """A version of a fragment, as flat fp32 values. Never write to them.

    They may be computed on first use. A learner installs only a few versions after each step, and
    those that wait would otherwise take as much memory as another copy of the model.
    """

    def __init__(self, version: int, values: Tensor | Callable[[], Computed], digest: str):
        self.version, self.digest = version, digest
        self._content: Computed | Callable[[], Computed] = (
            (values, {}) if isinstance(values, Tensor) else values
        )
        self._lock = threading.Lock()

    @property
    def values(self) -> Tensor:
        """The values. The first use may take seconds."""
        return self._computed()[0]

    @property
    def checksums(self) -> Mapping[int, int]:
        """The checksum of the values in this and earlier versions of this copy."""
        return self._computed()[1]

    def __reduce__(self) -> tuple[object, ...]:
        return Published, (self.version, self.values, self.digest)  # a lock can't be pickled

    def _computed(self) -> Computed:
        with self._lock:
            if callable(self._content):
                self._content = self._content()  # this also lets go of the version before
            return self._content
