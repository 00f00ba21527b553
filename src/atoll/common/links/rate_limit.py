"""Caps the combined upload bandwidth of a learner's connections.

Without a cap, uploads can fill the queue in front of a slow link and delay heartbeats. A sender
cuts its data into slices (`RateLimit.slice_bytes`), and calls `RateLimit.take` before each one.
"""

from __future__ import annotations

import threading
import time

BURST_S = 0.05
"""Under a rate limit, each burst carries this many seconds' worth of data."""


class RateLimit:
    """Limits the combined send rate of all threads. `max_mbit_s` = 0: no limit."""

    def __init__(self, max_mbit_s: float = 0.0):
        self.bytes_per_s = max_mbit_s * 1e6 / 8
        self._free_at_s = time.monotonic()
        """When all bytes that were allowed so far will have been sent, at this rate."""
        self._lock = threading.Lock()

    def slice_bytes(self, max_bytes: int) -> int:
        """How many bytes to send at once: `max_bytes`, or fewer with a low limit."""
        if self.bytes_per_s <= 0:
            return max_bytes
        return max(4096, min(max_bytes, int(self.bytes_per_s * BURST_S)))

    def take(self, num_bytes: int) -> None:
        """Wait until this many bytes may be sent.

        Each call reserves the next stretch of time. At 1 MB/s, 50,000 bytes reserve 0.05 s.
        """
        if self.bytes_per_s <= 0:
            return
        with self._lock:
            now_s = time.monotonic()
            # After a pause, only one burst may make up for the unused time.
            start_s = max(self._free_at_s, now_s - BURST_S)
            self._free_at_s = start_s + num_bytes / self.bytes_per_s
        if start_s > now_s:
            time.sleep(start_s - now_s)
