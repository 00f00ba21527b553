"""Cuts and installs: the driver orders them in the first process, and every process does its part.

Each process has two threads for that. A job passes through them, and the training thread, in order:

    before     get the job and its encoded blocks, take a `Room`, prepare an install in it
    boundary   `carry_out`, in all processes between the same two steps
    after      encode a cut, or update the shard; report to the first process; free the room

A job is always carried out once it is ordered, so all processes have the same versions. The driver
ignores the result of one that it has `withdrawn`.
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
from typing import NamedTuple

import torch
from torch import Event

from atoll.core.ids import CutId
from atoll.core.messages import Granted
from atoll.learner.island.devices import HOST, on_stream, wait_for
from atoll.learner.island.division import Portion
from atoll.learner.island.model_access import ModelAccess, Move, Room
from atoll.learner.island.ranks import Alone, Ranks
from atoll.learner.island.saved_shard import SavedShard
from atoll.learner.island.shard import (
    Encoded,
    ModelShard,
    NotFiniteError,
    by_block,
    portion_of,
    put_together,
)
from atoll.links import LinkError
from atoll.tensors.published import TileUpdate, Update, Version
from atoll.tensors.settings import Codec
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import ALIGN
from atoll.threads import new_thread

NAP_S = 0.5

log = logging.getLogger("atoll.learner")


@dataclass(eq=False, slots=True)
class CutJob:
    """Copy a fragment, as cut `id`. Without a codec, copy its exact values instead of its work."""

    fragment: int
    id: CutId | None = None
    codec: Codec | None = None
    of_shard: bool = False
    """Take the exact values from the installed version, which training hasn't changed."""
    files: Future[list[TileFile]] = field(default_factory=Future)
    """The encoded tiles, or NotFiniteError."""
    was_sent: bool = False
    """Whether an upload was already attempted, in which case the syncer may have some tiles."""
    withdrawn: bool = False


@dataclass(eq=False, slots=True)
class InstallJob:
    """Install a version by `rule`, "set" or "keep". `accepted` is this learner's cut in that
    version, which counts `scale` times.
    """

    fragment: int
    rule: str
    update: Update
    accepted: CutJob | None = None
    scale: float = 0.0
    withdrawn: bool = False


class NewLease(NamedTuple):
    """A lease on data, and the life that it was granted to."""

    incarnation: int
    granted: Granted


Job = CutJob | InstallJob


@dataclass(frozen=True, slots=True)
class CarriedOut:
    """What was done at a boundary. Only the first process has the jobs themselves."""

    cuts: tuple[CutJob, ...] = ()
    installs: tuple[InstallJob, ...] = ()
    leases: tuple[NewLease, ...] = ()


@dataclass(frozen=True, slots=True)
class JobHeader:
    """Describes a job to a process. For an install, the files that it lists follow."""

    fragment: int = -1
    rule: str = ""
    """Empty for a cut."""
    codec: Codec | None = None
    version: int = -1
    digest: str = ""
    scale: float = 0.0
    saves: bool = False
    """Whether to write the version to disk."""
    files: Sequence[Sequence[Codec | None]] = ()
    """The codecs of each portion's `_Files`."""
    lease: NewLease | None = None
    of_shard: bool = False


@dataclass(frozen=True, slots=True)
class JobResult:
    """What a process reports about a job. For a cut, the files that it lists follow."""

    files: Sequence[Codec] = ()
    not_finite: str = ""
    checksum: int = 0


_Files = Sequence[TileFile | None]
"""A tile's files for an install: the accepted cut, the full copy, and the steps."""


@dataclass(eq=False, slots=True)
class _Task:
    """This process's part of a job."""

    header: JobHeader
    job: Job | None
    room: Room | None = None
    updates: list[TileUpdate] = field(default_factory=list)
    events: Sequence[Event] = ()


class Jobs:
    """One process's threads. `wake` is called when a job is ready for a boundary."""

    def __init__(
        self,
        ranks: Ranks | Alone,
        model: ModelAccess,
        shard: ModelShard,
        saved: SavedShard,
        wake: Callable[[], None],
        on_crash: Callable[[Exception], None],
    ):
        self.model, self.shard, self.saved = model, shard, saved
        self._ranks, self._wake, self._on_crash = ranks, wake, on_crash
        self.ready: deque[_Task] = deque()
        """The next jobs, in the same order in every process."""
        self.versions = [-1] * model.layout.num_fragments
        """The installed version of each fragment."""
        self.spent_s: dict[str, float] = Counter()  # type: ignore[assignment]
        """Processor time, by stage."""
        others = range(1, ranks.size if ranks.is_first else 0)
        self._theirs = {rank: model.division.portions(rank) for rank in others}
        self._open: set[Job] = set()
        self._ordered = queue.SimpleQueue[Job | NewLease | None]()
        self._done = queue.SimpleQueue[_Task | threading.Event | None]()
        self._is_current = [threading.Semaphore() for _ in self.versions]
        """Taken while a fragment's shard is behind an install that has been prepared."""
        self._stopped = False
        works = {
            "before": self._hand_out if ranks.is_first else self._receive,
            "after": self._finish,
        }
        self._threads = [
            new_thread(name, partial(self._run, work), on_crash=self._crashed)
            for name, work in works.items()
        ]

    def start(self) -> None:
        """Start the threads."""
        for thread in self._threads:
            thread.start()

    def stop(self, limit_s: float) -> None:
        """Stop the threads."""
        self._stopped = True
        self._ordered.put(None)
        self._done.put(None)
        self.model.wake_waiters()
        for thread in self._threads:
            if thread.is_alive():
                thread.join(limit_s)
        self.saved.stop(limit_s)

    def order(self, job: Job | NewLease) -> None:
        """In any thread of the first process: order a job, or pass a lease on to all processes."""
        if not isinstance(job, NewLease):
            self._open.add(job)
        self._ordered.put(job)

    @property
    def is_idle(self) -> bool:
        """In the first process: whether every job has been carried out."""
        return not self._open

    def _run(self, work: Callable[[], None]) -> None:
        with torch.no_grad(), on_stream(self.model.side):
            work()

    def _crashed(self, error: Exception) -> None:
        """Have the training thread raise the error, unless it only comes from shutting down."""
        if not self._stopped and self._ranks.is_at_work:
            trace = None if isinstance(error, LinkError) else error
            log.error("can't cut or install any more: %s", error, exc_info=trace)
            self._on_crash(error)

    @contextmanager
    def _timed(self, stage: str) -> Iterator[None]:
        began_s = time.thread_time()
        yield
        self.spent_s[stage] += time.thread_time() - began_s

    # ------------------------------------------------------------ before

    def _hand_out(self) -> None:
        """In the first process: give every process its part of each job."""
        while not self._stopped and (job := self._ordered.get()) is not None:
            self._hand_out_one(job)
            del job  # don't hold its memory while waiting
        for rank in self._theirs:
            self._ranks.send(None, (), rank)

    def _hand_out_one(self, job: Job | NewLease) -> None:
        if isinstance(job, NewLease):
            header = JobHeader(lease=job)
        elif isinstance(job, CutJob):
            header = JobHeader(job.fragment, codec=job.codec, of_shard=job.of_shard)
        else:
            about = (
                job.update.version,
                job.update.digest,
                job.scale,
                self.saved.is_due(job.fragment),
            )
            header = JobHeader(job.fragment, job.rule, None, *about)
        for rank, portions in self._theirs.items():
            with self._timed("hand out"):
                files = _files_of(job, portions)
                codecs = [[file.codec if file else None for file in each] for each in files]
                blocks = (  # views, unless the process has columns
                    part[portion.blocks]
                    for portion, each in zip(portions[header.fragment], files, strict=False)
                    for file in filter(None, each)
                    for part in by_block(file)
                )
                self._ranks.send(replace(header, files=codecs), blocks, rank)
        files = _files_of(job, self.shard.portions)
        pairs = zip(self.shard.portions[header.fragment], files, strict=False)
        own = [[file and portion_of(file, portion) for file in each] for portion, each in pairs]
        if isinstance(job, InstallJob):  # the job may wait for some steps
            job.update, files = replace(job.update, tiles=()), []
        self._prepare(_Task(header, None if isinstance(job, NewLease) else job), own)

    def _receive(self) -> None:
        """In the other processes: receive the jobs. Even after `stop`, or the first would wait."""
        while (header := self._ranks.receive(JobHeader | None, 0)) is not None:
            with self._timed("hand out"):
                files = [
                    [codec and self._receive_file(codec, portion, 0) for codec in codecs]
                    for portion, codecs in zip(
                        self.shard.portions[header.fragment], header.files, strict=False
                    )
                ]
            self._prepare(_Task(header, None), files)
            del files

    def _receive_file(self, codec: Codec, portion: Portion, rank: int) -> TileFile:
        file = TileFile.empty(codec, portion.size)
        for part in by_block(file):
            self._ranks.fill(part, rank)
        return file

    def _prepare(self, task: _Task, files: Sequence[_Files]) -> None:
        header, fragment = task.header, task.header.fragment
        while header.rule and not self._stopped:
            if self._is_current[fragment].acquire(timeout=NAP_S):
                break
        while header.lease is None and task.room is None and not self._stopped:
            task.room = self.model.take_room(bool(header.rule), NAP_S)
        if self._stopped:
            return
        if header.rule and task.room is not None:
            task.updates = [
                TileUpdate(full, tuple(filter(None, steps))) for _, full, *steps in files
            ]
            accepted, keeps = [each[0] for each in files if each[0]], header.rule == "keep"
            out = self.model.staging(task.room, fragment)
            with self._timed("decode"):
                self.shard.prepare(fragment, task.updates, accepted, header.scale, keeps, out)
        self.ready.append(task)
        self._wake()

    # ------------------------------------------------------------ in the training thread

    def carry_out(self, num_jobs: int) -> CarriedOut:
        """Do the next jobs. All processes do the same ones now."""
        taken = [self.ready.popleft() for _ in range(num_jobs)]
        tasks = sorted((each for each in taken if each.room), key=lambda e: not e.header.rule)
        moves = [Move(e.header.fragment, e.header.rule, e.room) for e in tasks if e.room]
        with self._timed("between steps"):
            events = self.model.carry_out(moves) if moves else []
        jobs = [task.job for task in tasks if task.job is not None]
        for task in tasks:
            task.events = events
            if task.header.rule:
                self.versions[task.header.fragment] = task.header.version
            self._done.put(task)
        self._open.difference_update(jobs)
        return CarriedOut(
            tuple(job for job in jobs if isinstance(job, CutJob)),
            tuple(job for job in jobs if isinstance(job, InstallJob)),
            tuple(each.header.lease for each in taken if each.header.lease is not None),
        )

    def settle(self) -> None:
        """Wait until the shard has caught up with the last boundary."""
        self._done.put(is_through := threading.Event())
        while self._threads[-1].is_alive() and not is_through.wait(NAP_S):
            pass

    # ------------------------------------------------------------ after

    def _finish(self) -> None:
        while (task := self._done.get()) is not None:
            if isinstance(task, threading.Event):
                task.set()
            elif task.header.rule:
                self._finish_install(task)
            else:
                self._finish_cut(task)
            del task

    def _finish_install(self, task: _Task) -> None:
        header, fragment = task.header, task.header.fragment
        assert task.room is not None
        version = Version(header.version, header.digest)
        with self._timed("decode"), self.saved.changing(fragment, version, header.saves):
            checksum = self.shard.advance(fragment, task.updates)
        self._is_current[fragment].release()
        wait_for(task.events)
        self.model.give_back(task.room)
        if isinstance(task.job, InstallJob):
            results = [self._ranks.receive(JobResult, rank) for rank in self._theirs]
            task.job.update.note_checksum(checksum + sum(each.checksum for each in results))
        else:
            self._ranks.send(JobResult(checksum=checksum), (), 0)

    def _finish_cut(self, task: _Task) -> None:
        fragment, encoded, not_finite = task.header.fragment, list[Encoded](), ""
        assert task.room is not None
        wait_for(task.events)
        try:
            with self._timed("encode"):
                copied = self.model.staging(task.room, fragment)
                encoded = self.shard.encode(
                    fragment, copied, task.header.codec, task.header.of_shard
                )
        except NotFiniteError as error:
            not_finite = str(error)
        self.model.give_back(task.room)
        with self._timed("collect"):
            if isinstance(task.job, CutJob):
                self._collect(task.job, encoded, not_finite)
            else:
                result = JobResult([each.file.codec for each in encoded], not_finite)
                self._ranks.send(
                    result, (t for e in encoded for t in (*by_block(e.file), e.shared)), 0
                )

    def _collect(self, job: CutJob, own: Sequence[Encoded], not_finite: str) -> None:
        """In the first process: receive everybody's portions of a cut, and put them together."""
        tiles = self.model.layout.tiles[job.fragment]
        found: dict[int, list[tuple[Portion, Encoded]]] = {tile.number: [] for tile in tiles}
        for portion, encoded in zip(self.shard.portions[job.fragment], own, strict=False):
            found[portion.tile.number].append((portion, encoded))
        for rank, portions in self._theirs.items():
            result = self._ranks.receive(JobResult, rank)
            not_finite = not_finite or result.not_finite
            for portion, codec in zip(portions[job.fragment], result.files, strict=False):
                file = self._receive_file(codec, portion, rank)
                shared = torch.empty(len(portion.shared), ALIGN, dtype=torch.float32, device=HOST)
                self._ranks.fill(shared, rank)
                found[portion.tile.number].append((portion, Encoded(file, shared)))
        if not_finite:
            job.files.set_exception(NotFiniteError(not_finite))
        else:
            job.files.set_result([put_together(tile, found.pop(tile.number)) for tile in tiles])


def _files_of(job: Job | NewLease, portions: Sequence[Sequence[Portion]]) -> list[_Files]:
    """The whole files of which a process needs some blocks for a job."""
    if not isinstance(job, InstallJob):
        return []
    cut, tiles = job.accepted.files.result() if job.accepted else None, job.update.tiles
    numbers = (portion.tile.number for portion in portions[job.fragment])
    return [(cut[n] if cut else None, tiles[n].full, *tiles[n].increments) for n in numbers]
