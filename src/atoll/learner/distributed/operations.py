"""Runs cuts and installs, the two operations on the model, in every process of a learner.

A *cut* copies a fragment (a group of the model's tensors) and encodes it for upload. An *install*
applies a newly merged version of a fragment. The driver, the thread that talks to the syncer,
orders an `Operation` in the first process, rank 0. It becomes one *task* in every process, which
covers the values that this process owns. A process's *shard* is the last installed version of those
values, in host memory.

The model may only be touched at a *boundary*, between two training steps. To keep that short, a
task passes through three threads, which hand it on through `TaskQueues`:

    "before"    `before_boundary.py`   sends the operation to all processes, takes a buffer, and
                                       decodes an install into it
    training    `carry_out`            copies between the buffer and the model, at the same
                                       boundary in all processes
    "after"     `after_boundary.py`    encodes a cut, or updates the shard after an install. Frees
                                       the buffer, and sends the result to rank 0

Once ordered, an operation is always carried out, so that all processes have the same versions. To
cancel one, the driver sets its `withdrawn` flag and ignores the result.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from functools import partial

import torch

from atoll.common.links import LinkError
from atoll.learner.distributed.after_boundary import TaskFinisher
from atoll.learner.distributed.before_boundary import TaskPreparer
from atoll.learner.distributed.devices import on_stream
from atoll.learner.distributed.model_access import FragmentCopy, ModelAccess
from atoll.learner.distributed.model_backup import ModelBackup
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.saved_shard import SavedShard
from atoll.learner.distributed.shard import ModelShard
from atoll.learner.distributed.task_queues import TaskQueues
from atoll.learner.distributed.tasks import CutTask, InstallTask, Operation
from atoll.threads import new_thread

POLL_S = 0.5
"""How often `settle` checks whether the "after" thread is still alive."""

log = logging.getLogger("atoll.learner")


class Operations:
    """The queue of operations in one process, and the two background threads that work on it.

    `wake` is called when an operation is ready for a boundary, and `on_crash` if a thread fails.
    """

    def __init__(
        self,
        ranks: Ranks | Alone,
        model: ModelAccess,
        shard: ModelShard,
        saved: SavedShard,
        backup: ModelBackup,
        wake: Callable[[], None],
        on_crash: Callable[[Exception], None],
    ):
        self.model = model
        self.shard = shard
        self.saved = saved
        """Writes the shard to disk now and then, for a restart."""
        self.backup = backup
        """Only held here for `Learner.merged`, which swaps the merged weights into the model."""
        self.versions = [-1] * model.layout.num_fragments
        """The installed version of each fragment; -1 before the first install."""
        self._ranks, self._on_crash = ranks, on_crash
        queues = self._queues = TaskQueues(model.layout.num_fragments)
        self.ready = queues.ready
        """The tasks that are waiting for `carry_out`, in the same order in every process."""
        self.spent_s = queues.spent_s
        """CPU time by stage, for benchmarks."""
        peers = range(1, ranks.size) if ranks.is_first else ()
        # Rank 0 does the uploads and downloads, so it has to know which values the others own.
        peer_portions = {rank: model.division.portions(rank) for rank in peers}
        preparer = TaskPreparer(queues, ranks, model, shard, saved, peer_portions, wake)
        finisher = TaskFinisher(queues, ranks, model, shard, saved, peer_portions)
        self._after_thread = new_thread(
            "after", partial(self._run, finisher.run), on_crash=self._crashed
        )
        self._threads = [
            new_thread("before", partial(self._run, preparer.run), on_crash=self._crashed),
            self._after_thread,
        ]

    def start(self) -> None:
        """Start the threads."""
        for thread in self._threads:
            thread.start()

    def stop(self, limit_s: float) -> None:
        """Stop the threads, and wait up to `limit_s` for each."""
        self._queues.is_stopped = True
        self._queues.ordered.put(None)  # None ends the thread that reads the queue
        self._queues.carried_out.put(None)
        self.model.pool.stop()  # wakes a thread that is waiting for a buffer
        for thread in self._threads:
            if thread.is_alive():
                thread.join(limit_s)
        self.saved.stop(limit_s)

    def order(self, operation: Operation) -> None:
        """Queue an operation. Any thread of the first process may call this."""
        self._queues.pending_operations.add(operation)
        self._queues.ordered.put(operation)

    @property
    def is_idle(self) -> bool:
        """In the first process: whether every operation has been carried out."""
        return not self._queues.pending_operations

    def _run(self, work: Callable[[], None]) -> None:
        """Run a background thread, on a GPU stream that doesn't hold up training."""
        with torch.no_grad(), on_stream(self.model.side_stream):
            work()

    def _crashed(self, error: Exception) -> None:
        """Have the training thread raise the error, unless it only comes from shutting down."""
        # `is_initialized` is False once the script has destroyed torch's process groups.
        if not self._queues.is_stopped and self._ranks.is_initialized:
            trace = None if isinstance(error, LinkError) else error
            log.error("can't cut or install any more: %s", error, exc_info=trace)
            self._on_crash(error)

    def carry_out(self, num_operations: int) -> list[Operation]:
        """Apply the next ready operations to the model. All processes must call this at the same
        boundary. Returns the operations in the first process, and an empty list in the others.
        """
        taken = [self.ready.popleft() for _ in range(num_operations)]
        cuts = [task for task in taken if isinstance(task, CutTask)]
        installs = [task for task in taken if isinstance(task, InstallTask)]
        # Only cuts that skip the boundary have no buffer, and those are never in `ready`.
        cut_copies = [
            FragmentCopy(task.header.fragment, task.buffer) for task in cuts if task.buffer
        ]
        # The rule "keep" preserves local training, by adding a difference to the model's values.
        # With the other rule, "set", the buffer replaces them.
        install_copies = [
            FragmentCopy(task.header.fragment, task.buffer, adds=task.header.rule == "keep")
            for task in installs
        ]
        with self._queues.timed("between steps"):
            gpu_events = self.model.carry_out(cut_copies, install_copies)
        # The GPU may still be copying, so the "after" thread gets the events to wait for. It gets
        # the installs first: a cut is encoded as a change from the version that was just installed.
        for install in installs:
            install.events = gpu_events
            self.versions[install.header.fragment] = install.header.version
            self._queues.carried_out.put(install)
        for cut in cuts:
            cut.events = gpu_events
            self._queues.carried_out.put(cut)
        self._queues.pending_tasks.difference_update(taken)
        done: list[Operation] = [task.operation for task in taken if task.operation is not None]
        self._queues.pending_operations.difference_update(done)
        return done

    def settle(self) -> None:
        """Wait until the shard has been updated with all installs that were carried out."""
        has_caught_up = threading.Event()
        self._queues.carried_out.put(has_caught_up)  # the "after" thread sets it when it gets there
        while self._after_thread.is_alive() and not has_caught_up.wait(POLL_S):
            pass
