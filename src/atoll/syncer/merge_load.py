"""Whether this syncer is fast enough for its merges.

If the merge threads are nearly always busy, closed rounds have to wait for them. New versions are
late, and learners lose what they train in the meantime. That looks like slow learners or links, so
the status has to explain it.
"""

from __future__ import annotations

import os
from collections import deque

from atoll.tensors.settings import MergeSettings

BUSY_SHARE = 0.8
"""Above this share, rounds wait longer for a thread than the merge itself takes."""
CALM_SHARE = 0.5
"""Below this, the warning clears. With one threshold, it would be logged every second."""
FEWEST, MOST = 8, 64
"""How many merges to judge by."""


class MergeLoad:
    """Call `merged` after each merge."""

    def __init__(self, num_threads: int) -> None:
        self.is_too_high = False
        """Whether the merge threads have recently been busy most of the time."""
        self._num_threads = num_threads
        self._merges: deque[tuple[float, float]] = deque(maxlen=MOST)
        """When each ended, and how long it took."""

    def merged(self, now_s: float, took_s: float) -> None:
        """A merge has ended."""
        self._merges.append((now_s, took_s))
        (first_s, _), *others = self._merges
        busy_s = sum(took_s for _, took_s in others)
        limit_s = (CALM_SHARE if self.is_too_high else BUSY_SHARE) * (now_s - first_s)
        self.is_too_high = len(others) >= FEWEST and busy_s > limit_s * self._num_threads

    def advice(self, settings: MergeSettings) -> str:
        """What is wrong, and what to do."""
        cores = os.cpu_count() or 1
        more = "use a faster machine that does nothing else"
        if self._num_threads < cores:
            more = (
                f"raise [service] merge_threads to at most {cores}, the number of cores, or {more}"
            )
        cheaper = ' or [merge] rule = "mean"' if settings.rule != "mean" else ""
        return (
            f"merges are late, because the syncer is busy merging all the time: {more}. In "
            f"a new run, a larger H{cheaper} helps"
        )
