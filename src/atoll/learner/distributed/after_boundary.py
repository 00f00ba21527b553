"""The "after" thread of `operations.py`: finishes what the training thread has done between steps.

The model may only be touched at a *boundary*, between two training steps. To keep that short, the
training thread only copies values, and queues the task for this thread. A task is one of:

    cut       the training thread has copied a fragment into a buffer. Encode the copy, and send it
              to the first process (rank 0), which assembles the files to upload
    install   the training thread has written a merged version into the model. Update the shard to
              that version too, and send its checksum to the first process

Either way, the task's buffer returns to the pool. All processes finish their tasks in the same
order, so the first process knows which task each message belongs to.

A fragment of the model is transferred in files called *tiles*. A process's *portion* of a tile is
the part in which it owns values (`division.py`), and its *shard* is its portions of the last
installed version, in host memory (`shard.py`).
"""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence

from atoll.learner.distributed.devices import wait_for
from atoll.learner.distributed.division import Portion
from atoll.learner.distributed.model_access import ModelAccess
from atoll.learner.distributed.operation_messages import OperationResult, receive_cut, send_cut
from atoll.learner.distributed.portion_files import Encoded, put_together
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.saved_shard import SavedShard
from atoll.learner.distributed.shard import ModelShard, NotFiniteError
from atoll.learner.distributed.task_queues import TaskQueues
from atoll.learner.distributed.tasks import CutOperation, CutTask, InstallTask
from atoll.tensors.published import Version


class TaskFinisher:
    """Finishes the tasks in `TaskQueues.carried_out`, which the training thread is done with."""

    def __init__(
        self,
        queues: TaskQueues,
        ranks: Ranks | Alone,
        model: ModelAccess,
        shard: ModelShard,
        saved: SavedShard,
        peer_portions: Mapping[int, Sequence[Sequence[Portion]]],
    ):
        self._queues, self._ranks = queues, ranks
        self._model, self._shard, self._saved = model, shard, saved
        self._peer_portions = peer_portions
        """In the first process: the other processes' portions, by rank and fragment."""

    def run(self) -> None:
        """Finish the tasks in order, until None arrives."""
        while True:
            task = self._queues.carried_out.get()
            match task:
                case None:
                    return
                case threading.Event():  # `Operations.settle` waits for all earlier tasks
                    task.set()
                case InstallTask():
                    self._finish_install(task)
                case CutTask():
                    self._finish_cut(task)
            del task  # free its memory before waiting for the next

    def _finish_install(self, task: InstallTask) -> None:
        """Update the shard, and add up all processes' checksums of the version in rank 0."""
        header = task.header
        fragment = header.fragment
        version = Version(header.version, header.digest)
        # `changing` keeps the half-updated shard off the disk. With `saves`, it saves the result.
        with self._queues.timed("decode"), self._saved.changing(fragment, version, header.saves):
            checksum = self._shard.advance(fragment, task.updates)
        # The thread that prepared this install took the lock, because the fragment's next install
        # is decoded against the shard.
        self._queues.install_locks[fragment].release()
        wait_for(task.events)  # until the GPU has finished reading the buffer
        self._model.pool.give_back(task.buffer)
        if task.operation is not None:  # in the first process
            results = [self._ranks.receive(OperationResult, rank) for rank in self._peer_portions]
            task.operation.update.note_checksum(
                checksum + sum(result.checksum for result in results)
            )
        else:
            self._ranks.send(OperationResult(checksum=checksum), (), 0)

    def _finish_cut(self, task: CutTask) -> None:
        """Encode the copied values, and bring them to the first process. An error is passed on as
        text, because the first process waits for a result from every process.
        """
        header = task.header
        encoded: list[Encoded] = []
        not_finite = ""
        wait_for(task.events)  # until the GPU has finished filling the buffer
        try:
            with self._queues.timed("encode"):
                copied = None  # a cut without a buffer encodes the shard's values instead
                if task.buffer:
                    copied = self._model.pool.staging(task.buffer, header.fragment)  # views of it
                encoded = self._shard.encode(header.fragment, copied, header.codec)
        except NotFiniteError as error:
            not_finite = str(error)
        if task.buffer:
            self._model.pool.give_back(task.buffer)
        with self._queues.timed("collect"):
            if task.operation is not None:  # in the first process
                self._collect(task.operation, encoded, not_finite)
            else:
                send_cut(self._ranks, encoded, not_finite)

    def _collect(self, operation: CutOperation, own: Sequence[Encoded], not_finite: str) -> None:
        """In the first process: receive all portions of a cut, and assemble the tiles."""
        tiles = self._model.layout.tiles[operation.fragment]
        by_tile: dict[int, list[tuple[Portion, Encoded]]] = {tile.number: [] for tile in tiles}
        # Not strict: a process that has found NaN values has encoded nothing.
        for portion, encoded in zip(self._shard.portions[operation.fragment], own, strict=False):
            by_tile[portion.tile.number].append((portion, encoded))
        for rank, by_fragment in self._peer_portions.items():
            received, peer_error = receive_cut(self._ranks, by_fragment[operation.fragment], rank)
            not_finite = not_finite or peer_error
            for portion, encoded in received:
                by_tile[portion.tile.number].append((portion, encoded))
            del received  # so that each tile's portions are freed as soon as it is assembled
        if not_finite:
            operation.files.set_exception(NotFiniteError(not_finite))
        else:
            operation.files.set_result(
                [put_together(tile, by_tile.pop(tile.number)) for tile in tiles]
            )
