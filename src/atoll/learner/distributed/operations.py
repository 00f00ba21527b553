"""Runs cuts and installs, the two operations on the model, in every process of a learner.

A *cut* copies a fragment (a group of the model's tensors) and encodes it for upload. An *install*
applies a newly merged version of a fragment. The driver, the thread that talks to the syncer,
orders an operation in the first process (rank 0). Every process does it for the values it owns:

    tile      one of the files in which a fragment is transferred
    block     256 consecutive values of a tile, which are encoded together
    portion   the blocks of a tile in which one process owns values (`division.py`)
    shard     a process's portions of the last installed version, in host memory (`shard.py`)

The model may only be touched at a *boundary*, between two training steps. To keep that short, an
operation passes through three threads, each of which hands it to the next through a queue:

    thread      takes from          does
    "before"    `_ordered`          in rank 0, sends the operation to the other processes, where
                                    this thread receives it. Takes a buffer, and decodes an install
    training    `ready`             `carry_out`: copies between the buffer and the model, at the
                                    same boundary in all processes
    "after"     `_after_boundary`   encodes a cut, or updates the shard after an install. Frees the
                                    buffer, and sends the result to rank 0

`operation_messages.py` has what the processes send each other for this.

Once ordered, an operation is always carried out, so that all processes have the same versions. To
cancel one, the driver sets `withdrawn` and ignores the result.
"""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial

import torch
from torch import Event

from atoll.common.links import LinkError
from atoll.core.ids import PseudoGradientId
from atoll.learner.distributed.buffer_pool import FragmentBuffer
from atoll.learner.distributed.devices import on_stream, wait_for
from atoll.learner.distributed.division import Portion
from atoll.learner.distributed.model_access import FragmentCopy, ModelAccess
from atoll.learner.distributed.operation_messages import (
    CutHeader,
    InstallFiles,
    InstallHeader,
    OperationResult,
    receive_cut,
    receive_install,
    send_cut,
    send_install,
)
from atoll.learner.distributed.portion_files import Encoded, put_together
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.saved_shard import SavedShard
from atoll.learner.distributed.shard import ModelShard, NotFiniteError
from atoll.tensors.published import TileUpdate, Update, Version
from atoll.tensors.settings import Codec
from atoll.tensors.tile_files import TileFile
from atoll.threads import new_thread

POLL_S = 0.5
"""How often a waiting thread checks whether it should give up."""
SHORT_POLL_S = 0.01
"""How often a cut that skips the boundary checks whether it is next."""

log = logging.getLogger("atoll.learner")


@dataclass(eq=False, slots=True)
class CutOperation:
    """An order to copy a fragment and encode it for upload."""

    fragment: int
    id: PseudoGradientId | None = None
    """The pseudo-gradient (the change from training) that this cut makes, if it makes one."""
    codec: Codec | None = None
    """How to encode the change. With None, the exact values are encoded instead."""
    reads_installed: bool = False
    """Read the exact values from the installed version, instead of from the model in training.
    Such a cut needs no buffer, and skips the boundary.
    """
    files: Future[list[TileFile]] = field(default_factory=Future)
    """Resolves to the encoded tiles, or raises NotFiniteError."""
    was_sent: bool = False
    """Whether an upload was already attempted, in which case the syncer may have some tiles."""
    withdrawn: bool = False
    """Set by the driver when it no longer wants the result."""


@dataclass(eq=False, slots=True)
class InstallOperation:
    """An order to install a version of a fragment."""

    fragment: int
    rule: str
    """With "set", the version replaces the model's values. "keep" adds a difference instead, which
    preserves the local training that the version doesn't contain yet."""
    update: Update
    """The downloaded version. Its tiles are dropped once every process has its blocks."""
    accepted: CutOperation | None = None
    """This learner's own pseudo-gradient that was merged into the version, if any."""
    scale: float = 0.0
    """The factor with which `accepted` is subtracted."""
    withdrawn: bool = False
    """Set by the driver when it no longer wants the result."""


Operation = CutOperation | InstallOperation


@dataclass(eq=False, slots=True)
class _CutTask:
    """This process's share of a cut. `operation` is None except in the first process."""

    header: CutHeader
    operation: CutOperation | None
    buffer: FragmentBuffer | None
    """Receives the copy of the model's values. None if the cut reads the shard instead."""
    events: Sequence[Event] = ()
    """The GPU may use the buffer until these events have completed."""


@dataclass(eq=False, slots=True)
class _InstallTask:
    """This process's share of an install. The fields mean the same as in `_CutTask`."""

    header: InstallHeader
    operation: InstallOperation | None
    buffer: FragmentBuffer
    updates: list[TileUpdate]
    """For each own portion, the files that bring the shard to the new version."""
    events: Sequence[Event] = ()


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
        wake: Callable[[], None],
        on_crash: Callable[[Exception], None],
    ):
        self.model = model
        self.shard = shard
        self.saved = saved
        """Writes the shard to disk now and then, for a restart."""
        self._ranks, self._wake, self._on_crash = ranks, wake, on_crash
        self.ready: deque[_CutTask | _InstallTask] = deque()
        """The tasks that are waiting for a boundary, in the same order in every process."""
        self.versions = [-1] * model.layout.num_fragments
        """The installed version of each fragment; -1 before the first install."""
        self.spent_s: dict[str, float] = Counter()  # type: ignore[assignment]
        """CPU time by stage, for benchmarks."""
        self._peer_portions: dict[int, list[list[Portion]]] = {}
        """In the first process: the other processes' portions, by rank and fragment."""
        if ranks.is_first:
            self._peer_portions = {
                rank: model.division.portions(rank) for rank in range(1, ranks.size)
            }
        self._pending_operations: set[Operation] = set()
        """In the first process: the operations that were ordered, but not yet carried out."""
        self._before_boundary: set[_CutTask | _InstallTask] = set()
        """The tasks in `ready`, and those that `carry_out` has taken but not yet passed on."""
        self._ordered = queue.SimpleQueue[Operation | None]()
        """The input of the first process's "before" thread. None ends the thread."""
        self._after_boundary = queue.SimpleQueue[_CutTask | _InstallTask | threading.Event | None]()
        """The input of the "after" thread. An event comes from `settle`. None ends the thread."""
        self._install_locks = [threading.Semaphore() for _ in self.versions]
        """One for each fragment. The "before" thread acquires it to decode an install, and the
        "after" thread releases it once the shard has that version.
        """
        self._stopped = False
        prepare = self._distribute_operations if ranks.is_first else self._receive_operations
        self._after_thread = new_thread(
            "after", partial(self._run, self._finish_tasks), on_crash=self._crashed
        )
        self._threads = [
            new_thread("before", partial(self._run, prepare), on_crash=self._crashed),
            self._after_thread,
        ]

    def start(self) -> None:
        """Start the threads."""
        for thread in self._threads:
            thread.start()

    def stop(self, limit_s: float) -> None:
        """Stop the threads, and wait up to `limit_s` for each."""
        self._stopped = True
        self._ordered.put(None)
        self._after_boundary.put(None)
        self.model.pool.stop()
        for thread in self._threads:
            if thread.is_alive():
                thread.join(limit_s)
        self.saved.stop(limit_s)

    def order(self, operation: Operation) -> None:
        """Queue an operation. Any thread of the first process may call this."""
        self._pending_operations.add(operation)
        self._ordered.put(operation)

    @property
    def is_idle(self) -> bool:
        """In the first process: whether every operation has been carried out."""
        return not self._pending_operations

    def _run(self, work: Callable[[], None]) -> None:
        """Run a background thread, on a GPU stream that doesn't hold up training."""
        with torch.no_grad(), on_stream(self.model.side):
            work()

    def _crashed(self, error: Exception) -> None:
        """Have the training thread raise the error, unless it only comes from shutting down."""
        if not self._stopped and self._ranks.is_initialized:
            trace = None if isinstance(error, LinkError) else error
            log.error("can't cut or install any more: %s", error, exc_info=trace)
            self._on_crash(error)

    @contextmanager
    def _timed(self, stage: str) -> Iterator[None]:
        began_s = time.thread_time()
        yield
        self.spent_s[stage] += time.thread_time() - began_s

    # ------------------------------------------------------------ in the "before" thread

    def _distribute_operations(self) -> None:
        """In the first process: send each ordered operation to all processes, and prepare it
        here.
        """
        while not self._stopped:
            operation = self._ordered.get()
            match operation:
                case None:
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
            with self._timed("hand out"):
                self._ranks.send(header, (), rank)

    def _distribute_install(self, operation: InstallOperation) -> None:
        header = InstallHeader(
            fragment=operation.fragment,
            rule=operation.rule,
            version=operation.update.version,
            digest=operation.update.digest,
            scale=operation.scale,
            saves=self.saved.is_due(operation.fragment),
        )
        for rank, by_fragment in self._peer_portions.items():
            with self._timed("hand out"):
                peer_portions = by_fragment[operation.fragment]
                files = [_files_of(operation, portion) for portion in peer_portions]
                send_install(self._ranks, header, peer_portions, files, rank)
                del files  # so that the tiles can be freed below
        portions = self.shard.portions[operation.fragment]
        own = [_files_of(operation, portion).extract(portion) for portion in portions]
        # Free the whole tiles now, because the operation may wait for several steps.
        operation.update = replace(operation.update, tiles=())
        self._prepare_install(header, operation, own)

    def _receive_operations(self) -> None:
        """In the other processes: receive and prepare operations. This continues after `stop` until
        the first process sends None, because its `send` would otherwise block.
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
        with self._timed("hand out"):
            return receive_install(self._ranks, header, self.shard.portions[header.fragment])

    def _prepare_cut(self, header: CutHeader, operation: CutOperation | None) -> None:
        """Wait for a buffer, and queue the cut for a boundary, unless it only reads the shard."""
        if header.reads_installed:
            # This task skips the boundary, but mustn't overtake the tasks that wait for one: the
            # "after" threads exchange results, so they need the same order in all processes.
            while self._before_boundary and not self._stopped:
                time.sleep(SHORT_POLL_S)
            self._pending_operations.discard(operation)
            self._after_boundary.put(_CutTask(header, operation, buffer=None))
            return
        buffer = self.model.pool.take(for_install=False)
        if buffer is None:  # `stop` was called while we waited for a free buffer
            return
        self._make_ready(_CutTask(header, operation, buffer))

    def _prepare_install(
        self,
        header: InstallHeader,
        operation: InstallOperation | None,
        files: Sequence[InstallFiles],
    ) -> None:
        """Decode the new version into a buffer. `files` has an item for each own portion."""
        fragment = header.fragment
        # An install is computed from the shard, which must have caught up with the previous one.
        while not self._stopped:
            if self._install_locks[fragment].acquire(timeout=POLL_S):
                break
        buffer = self.model.pool.take(for_install=True)
        if buffer is None:  # `stop` was called while we waited for a free buffer
            return
        accepted = [each.accepted for each in files if each.accepted is not None]
        updates = [TileUpdate(each.full, each.increments) for each in files]
        keeps = header.rule == "keep"
        out = self.model.staging(buffer, fragment)
        with self._timed("decode"):
            self.shard.prepare(fragment, updates, accepted, header.scale, keeps, out)
        self._make_ready(_InstallTask(header, operation, buffer, updates))

    def _make_ready(self, task: _CutTask | _InstallTask) -> None:
        if not self._stopped:
            self._before_boundary.add(task)
            self.ready.append(task)
            self._wake()

    # ------------------------------------------------------------ in the training thread

    def carry_out(self, num_operations: int) -> list[Operation]:
        """Apply the next ready operations to the model. All processes must call this at the same
        boundary. Returns the operations in the first process, and an empty list in the others.
        """
        taken = [self.ready.popleft() for _ in range(num_operations)]
        cuts = [task for task in taken if isinstance(task, _CutTask)]
        installs = [task for task in taken if isinstance(task, _InstallTask)]
        cut_copies = [
            FragmentCopy(task.header.fragment, task.buffer) for task in cuts if task.buffer
        ]
        install_copies = [
            FragmentCopy(task.header.fragment, task.buffer, adds=task.header.rule == "keep")
            for task in installs
        ]
        with self._timed("between steps"):
            events = self.model.carry_out(cut_copies, install_copies)
        # Installs go first: a cut is encoded as a change from the version that was just installed.
        for install in installs:
            install.events = events
            self.versions[install.header.fragment] = install.header.version
            self._after_boundary.put(install)
        for cut in cuts:
            cut.events = events
            self._after_boundary.put(cut)
        self._before_boundary.difference_update(taken)
        done: list[Operation] = [task.operation for task in taken if task.operation is not None]
        self._pending_operations.difference_update(done)
        return done

    def settle(self) -> None:
        """Wait until the shard has been updated with all installs that were carried out."""
        has_caught_up = threading.Event()
        self._after_boundary.put(has_caught_up)
        while self._after_thread.is_alive() and not has_caught_up.wait(POLL_S):
            pass

    # ------------------------------------------------------------ in the "after" thread

    def _finish_tasks(self) -> None:
        """Finish the tasks that have passed their boundary, in order, until `stop`."""
        while True:
            task = self._after_boundary.get()
            match task:
                case None:
                    return
                case threading.Event():  # from `settle`
                    task.set()
                case _InstallTask():
                    self._finish_install(task)
                case _CutTask():
                    self._finish_cut(task)
            del task  # free its memory before waiting for the next

    def _finish_install(self, task: _InstallTask) -> None:
        """Update the shard, and add up all processes' checksums of the version in the first."""
        header = task.header
        fragment = header.fragment
        version = Version(header.version, header.digest)
        with self._timed("decode"), self.saved.changing(fragment, version, header.saves):
            checksum = self.shard.advance(fragment, task.updates)
        self._install_locks[fragment].release()
        wait_for(task.events)
        self.model.pool.give_back(task.buffer)
        if task.operation is not None:  # in the first process
            results = [self._ranks.receive(OperationResult, rank) for rank in self._peer_portions]
            task.operation.update.note_checksum(
                checksum + sum(result.checksum for result in results)
            )
        else:
            self._ranks.send(OperationResult(checksum=checksum), (), 0)

    def _finish_cut(self, task: _CutTask) -> None:
        """Encode the copied values, and bring them to the first process. An error is passed on as
        text, because the first process waits for a result from every process.
        """
        header = task.header
        encoded: list[Encoded] = []
        not_finite = ""
        wait_for(task.events)
        try:
            with self._timed("encode"):
                copied = self.model.staging(task.buffer, header.fragment) if task.buffer else None
                encoded = self.shard.encode(header.fragment, copied, header.codec)
        except NotFiniteError as error:
            not_finite = str(error)
        if task.buffer:
            self.model.pool.give_back(task.buffer)
        with self._timed("collect"):
            if task.operation is not None:  # in the first process
                self._collect(task.operation, encoded, not_finite)
            else:
                send_cut(self._ranks, encoded, not_finite)

    def _collect(self, operation: CutOperation, own: Sequence[Encoded], not_finite: str) -> None:
        """In the first process: receive all portions of a cut, and assemble the tiles."""
        tiles = self.model.layout.tiles[operation.fragment]
        by_tile: dict[int, list[tuple[Portion, Encoded]]] = {tile.number: [] for tile in tiles}
        # Not strict: a process that has found NaN values has encoded nothing.
        for portion, encoded in zip(self.shard.portions[operation.fragment], own, strict=False):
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


def _files_of(operation: InstallOperation, portion: Portion) -> InstallFiles:
    """The files of the tile that contains `portion`, as whole files."""
    number = portion.tile.number
    accepted = None if operation.accepted is None else operation.accepted.files.result()[number]
    update = operation.update.tiles[number]
    return InstallFiles(accepted, update.full, tuple(update.increments))
