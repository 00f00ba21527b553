"""What the driver and the handlers share: settings, store, memory, workers, counts.

Workers do what would block an event loop: hashing, decoding, merging. Snapshots have their own
thread, so that they don't delay anything.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import TypeVar

from atoll.syncer.control_thread import ControlThread
from atoll.syncer.log_thread import LogThread
from atoll.syncer.revocations import Revocations
from atoll.syncer.settings import SyncerSettings
from atoll.syncer.upload_memory import UploadMemory

T = TypeVar("T")


@dataclass
class Counts:
    """Counts since the process started, for the metrics."""

    merges: int = 0
    merge_s: float = 0.0
    bytes_in: int = 0
    bytes_out: int = 0
    snapshots: int = 0
    cost_before: float = 0.0
    """What the run's traffic had cost when this process started."""
    refused: dict[str, int] = field(default_factory=dict)

    def refuse(self, code: str) -> None:
        """Count a refusal. Without a lock, because a lost count does no harm."""
        self.refused[code] = self.refused.get(code, 0) + 1


@dataclass(frozen=True)
class Context:
    """What the driver and the handlers share."""

    settings: SyncerSettings
    log: LogThread
    memory: UploadMemory
    workers: Workers
    counts: Counts
    revocations: Revocations
    control: ControlThread
    on_fatal: Callable[[Exception], None]
    on_ended: Callable[[], None]
    run_file: str = ""
    in_bucket: bool = False
    """Learners read versions from the bucket, not from this syncer."""
    initial_lock: threading.Lock = field(default_factory=threading.Lock)
    """Held while version 0 of a fragment is written, because the first complete one wins."""

    def submit(self, pool: Executor, function: Callable[..., None], *args: object) -> None:
        """Run this on a worker. An unexpected error stops the service."""

        def check(done: Future[None]) -> None:
            error = None if done.cancelled() else done.exception()
            if isinstance(error, Exception):
                self.on_fatal(error)

        pool.submit(function, *args).add_done_callback(check)

    async def work(self, function: Callable[..., T], *args: object) -> T:
        """Run this on a worker. Finish even if the client disconnects, because memory is in use."""
        work = asyncio.get_running_loop().run_in_executor(self.workers.bulk, function, *args)
        try:
            return await asyncio.shield(work)
        except asyncio.CancelledError:
            await asyncio.wait([work])
            raise


BULK_THREADS = 4


@dataclass(frozen=True)
class Workers:
    """The thread pools. `stopping` ends their waits."""

    bulk: Executor
    merge: Executor
    snapshot: Executor
    stopping: threading.Event = field(default_factory=threading.Event)

    def finish(self) -> None:
        """Finish the work in progress, and accept nothing new."""
        self.stopping.set()
        for pool in (self.bulk, self.merge, self.snapshot):
            pool.shutdown(wait=True)


def make_workers(merge_threads: int) -> Workers:
    """The pools. Their threads start with the first task."""
    return Workers(
        ThreadPoolExecutor(BULK_THREADS, "atoll-bulk"),
        ThreadPoolExecutor(merge_threads, "atoll-merge"),
        ThreadPoolExecutor(1, "atoll-snapshot"),
    )
