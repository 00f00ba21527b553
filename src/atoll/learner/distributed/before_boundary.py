"""The "before" thread of `operations.py`: prepares cuts and installs for the training thread.

An *operation* is an order from the driver, the thread that talks to the syncer. It exists only in
the first process (rank 0). There, this thread sends a *header* that describes it to the other
processes, where the same thread receives it. Then every process makes its own *task* from it:

    cut       (copies a fragment for upload) reserve a buffer for the copy
    install   (writes a merged version) reserve a buffer, and decode the version into it

The training thread runs the task at a *boundary*, between two optimizer steps, and the "after"
thread finishes it. The queues between them are in `TaskQueues`:

    `ordered` -> this thread -> `ready` -> training thread -> `carried_out` -> "after" thread

A fragment of the model is transferred in files called *tiles*. A process's *portion* of a tile is
the part in which it owns values (`division.py`), and its *shard* is its portions of the last
installed version, in host memory (`shard.py`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from atoll.learner.distributed.division import Portion
from atoll.learner.distributed.model_access import ModelAccess
from atoll.learner.distributed.operation_messages import (
    CutHeader,
    InstallFiles,
    InstallHeader,
    receive_install,
    send_install,
)
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.saved_shard import SavedShard
from atoll.learner.distributed.shard import ModelShard
from atoll.learner.distributed.task_queues import TaskQueues
from atoll.learner.distributed.tasks import (
    CutOperation,
    CutTask,
    InstallOperation,
    InstallTask,
    Task,
)
from atoll.tensors.published import TileUpdate

POLL_S = 0.5
"""How often an install that waits for the previous one checks whether it should give up."""
SHORT_POLL_S = 0.01
"""How often a cut that skips the boundary checks whether it is next."""


class TaskPreparer:
    """Turns operations into tasks. `wake` is called whenever a task is ready for a boundary."""

    def __init__(
        self,
        queues: TaskQueues,
        ranks: Ranks | Alone,
        model: ModelAccess,
        shard: ModelShard,
        saved: SavedShard,
        peer_portions: Mapping[int, Sequence[Sequence[Portion]]],
        wake: Callable[[], None],
    ):
        self._queues, self._ranks = queues, ranks
        self._model, self._shard, self._saved = model, shard, saved
        self._peer_portions = peer_portions
        """In the first process: the other processes' portions, by rank and fragment."""
        self._wake = wake

    def run(self) -> None:
        """Prepare tasks until the first process stops."""
        if self._ranks.is_first:
            self._distribute_operations()
        else:
            self._receive_operations()

    def _distribute_operations(self) -> None:
        """In the first process: send each operation to the others, and prepare it here too."""
        while not self._queues.is_stopped:
            operation = self._queues.ordered.get()
            match operation:
                case None:  # the signal to stop
                    break
                case CutOperation():
                    header = CutHeader(
                        operation.fragment, operation.codec, operation.reads_installed
                    )
                    self._send_to_all(header)
                    self._prepare_cut(header, operation)
                case InstallOperation():
                    self._distribute_install(operation)
            del operation  # free its memory before waiting for the next
        self._send_to_all(None)  # this ends their `_receive_operations`

    def _send_to_all(self, header: CutHeader | None) -> None:
        for rank in self._peer_portions:
            with self._queues.timed("hand out"):
                self._ranks.send(header, (), rank)

    def _distribute_install(self, operation: InstallOperation) -> None:
        """Send each other process its portions of the downloaded tiles, and prepare our own."""
        header = InstallHeader(
            fragment=operation.fragment,
            rule=operation.rule,
            version=operation.update.version,
            digest=operation.update.digest,
            scale=operation.scale,
            saves=self._saved.is_due(operation.fragment),  # whether to write the shard to disk
        )
        for rank, by_fragment in self._peer_portions.items():
            with self._queues.timed("hand out"):
                peer_portions = by_fragment[operation.fragment]
                files = [_files_of(operation, portion) for portion in peer_portions]
                send_install(self._ranks, header, peer_portions, files, rank)
                del files  # so that the tiles can be freed below
        portions = self._shard.portions[operation.fragment]
        own = [_files_of(operation, portion).extract(portion) for portion in portions]
        # Free the whole tiles now, because the operation may wait for several steps.
        operation.update = replace(operation.update, tiles=())
        self._prepare_install(header, operation, own)

    def _receive_operations(self) -> None:
        """In the other processes: receive and prepare operations. Even after `is_stopped`, this
        continues until the first process sends None, because its `send` would otherwise block.
        """
        while True:
            header = self._ranks.receive(CutHeader | InstallHeader | None, 0)
            match header:
                case None:
                    return
                case CutHeader():
                    self._prepare_cut(header, None)
                case InstallHeader():
                    self._prepare_install(header, None, self._receive_files(header))

    def _receive_files(self, header: InstallHeader) -> list[InstallFiles]:
        with self._queues.timed("hand out"):
            return receive_install(self._ranks, header, self._shard.portions[header.fragment])

    def _prepare_cut(self, header: CutHeader, operation: CutOperation | None) -> None:
        """Wait for a buffer, and queue the cut for a boundary, unless it only reads the shard."""
        if header.reads_installed:  # it copies the last installed version, not the live model
            self._skip_boundary(CutTask(header, operation, buffer=None))
            return
        buffer = self._model.pool.take(for_install=False)
        if buffer is None:  # we were stopped while waiting for a free buffer
            return
        self._make_ready(CutTask(header, operation, buffer))

    def _skip_boundary(self, task: CutTask) -> None:
        """Pass a task straight to the "after" thread.

        It mustn't overtake the tasks that wait for a boundary (`pending_tasks`): the "after"
        threads exchange results, so they need the same order in all processes.
        """
        while self._queues.pending_tasks and not self._queues.is_stopped:
            time.sleep(SHORT_POLL_S)
        self._queues.pending_operations.discard(task.operation)  # as a boundary would have done
        self._queues.carried_out.put(task)

    def _prepare_install(
        self,
        header: InstallHeader,
        operation: InstallOperation | None,
        files: Sequence[InstallFiles],
    ) -> None:
        """Decode the new version into a buffer. `files` has an item for each own portion."""
        fragment = header.fragment
        # An install is computed from the shard, which must have caught up with the previous one.
        # The "after" thread releases this lock once it has stored a version in the shard.
        while not self._queues.is_stopped:
            if self._queues.install_locks[fragment].acquire(timeout=POLL_S):
                break
        buffer = self._model.pool.take(for_install=True)
        if buffer is None:  # we were stopped while waiting for a free buffer
            return
        # A version is a full copy, or else the shard, plus the increments of the merges since.
        updates = [TileUpdate(each.full, each.increments) for each in files]
        # The rule "keep" adds a difference to the model, to preserve its recent training. If the
        # version contains our own upload, the model has that already, so it is subtracted.
        adds_difference = header.rule == "keep"
        own_upload = [each.accepted for each in files if each.accepted is not None]
        out = self._model.pool.staging(buffer, fragment)
        with self._queues.timed("decode"):
            self._shard.prepare(fragment, updates, own_upload, header.scale, adds_difference, out)
        self._make_ready(InstallTask(header, operation, buffer, updates))

    def _make_ready(self, task: Task) -> None:
        if not self._queues.is_stopped:
            self._queues.pending_tasks.add(task)
            self._queues.ready.append(task)
            self._wake()


def _files_of(operation: InstallOperation, portion: Portion) -> InstallFiles:
    """The files of the tile that contains `portion`, as whole files: the downloaded ones, and this
    learner's own upload if it was `accepted` into the version.
    """
    number = portion.tile.number
    accepted = None if operation.accepted is None else operation.accepted.files.result()[number]
    update = operation.update.tiles[number]
    return InstallFiles(accepted, update.full, tuple(update.increments))
