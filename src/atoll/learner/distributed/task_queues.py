"""What the three threads of `operations.py` share, to hand cuts and installs to each other.

    `ordered` ─► "before" thread ─► `ready` ─► training thread ─► `carried_out` ─► "after" thread

The training thread takes its turn at a *boundary*, between two optimizer steps. The two others
prepare and finish its work in the background. Only the first process (rank 0) has anything in
`ordered`: the other processes' "before" threads receive their work from it.
"""

from __future__ import annotations

import queue
import threading
import time
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager

from atoll.learner.distributed.tasks import Operation, Task


class TaskQueues:
    """One process's queues, and the state that its threads need to coordinate."""

    def __init__(self, num_fragments: int):
        self.ordered = queue.SimpleQueue[Operation | None]()
        """The operations that the driver has ordered. None ends the "before" thread."""
        self.ready: deque[Task] = deque()
        """The tasks that are waiting for a boundary, in the same order in every process."""
        self.carried_out = queue.SimpleQueue[Task | threading.Event | None]()
        """The tasks to finish. An event is set when its turn comes. None ends the thread."""
        self.pending_operations: set[Operation] = set()
        """The operations that were ordered, but haven't reached `carried_out` yet."""
        self.pending_tasks: set[Task] = set()
        """The tasks in `ready`, and those that the training thread has taken but not passed on."""
        self.install_locks = [threading.Semaphore() for _ in range(num_fragments)]
        """One for each fragment. An install is decoded against the previous version, so the
        "before" thread acquires the lock, and the "after" thread releases it once it has stored the
        new version.
        """
        self.is_stopped = False
        self.spent_s: dict[str, float] = Counter()  # type: ignore[assignment]
        """CPU time by stage, for benchmarks."""

    @contextmanager
    def timed(self, stage: str) -> Iterator[None]:
        """Add this block's CPU time to `spent_s`."""
        began_s = time.thread_time()
        yield
        self.spent_s[stage] += time.thread_time() - began_s
