"""The syncer's side of its mergers: starts them, calls all of them, and combines their answers.

A merger owns some *tiles* (chunks of a few MB) of every fragment. A `Chain` lists the files of a
fragment's newest version: a full copy, and one increment for each merge since. When a version is
written, each merger describes its own tiles in a `Saved`. Their sum gives a `Stored`, which
describes all files of that version.

Where the mergers run depends on the work of a round: the model's size times the number of learners.

* With little work, one merger runs inside the syncer's process.
* Otherwise each *lane* (a share of the tiles, see `Layout.num_lanes`) gets a process, as far as
  there are cores. Threads alone would wait for each other, since Python's TLS reads 16 kB at a
  time.
* With `[service] ray`, there is one merger on each machine of a cluster.

This module doesn't import torch. Its methods block, except for `drop` and `hand_over`.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from atoll.common import machine
from atoll.common.protocol.tls import ServerContext
from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.log.chain import Chain, Saved, Stored, files_of, fragment_and_version_of
from atoll.deleting import delete_stored
from atoll.syncer.merger import MergerFailed, MergerLost
from atoll.syncer.merger.orders import (
    Checked,
    GateCalls,
    Measures,
    MergeOrder,
    MergerHandle,
    MergerSetup,
    UploadId,
)
from atoll.syncer.merger.process import MergerProcess, import_merger
from atoll.syncer.merger.sums import total_sums
from atoll.tensors import Layout
from atoll.tensors.settings import Codec
from atoll.tensors.trust_records import Sums
from atoll.threads import OnCrash, new_thread

OWN_PROCESS_TILES = 32
"""Mergers get their own processes if a round brings this many tiles' worth of values. That is about
a second of work, and rounds are rarely shorter than two."""
MIN_THREADS = 3
"""The smallest number of threads per merger, even on one core: they also wait for the disk."""
PING_S = 1.0
"""How often the mergers are pinged."""
START_S = 300.0
"""How long a merger may take to answer its first ping. Importing torch can take a minute."""
SILENCE_S = 30.0
"""A merger that hasn't answered for this long counts as dead."""


@dataclass(frozen=True)
class PoolOptions:
    """What the mergers need from the syncer."""

    blobs: Blobs
    """The run's store (a folder or a bucket), as the syncer has opened it."""
    store: str
    """The store's address, with which other processes open it."""
    scratch: Path | None
    """A local folder for outer momentum that doesn't fit into memory."""
    uplink: Codec
    """The codec in which learners send pseudo-gradients."""
    num_learners: int
    """How many learners the run expects."""
    num_cores: int
    """How many of this machine's cores the mergers may use."""
    spare_bytes: int
    """The memory that the outer momentum has to leave free on this machine."""
    tls: ServerContext | None
    on_ray: bool
    gate: GateCalls
    """Decides about each request that a learner sends to a merger."""
    on_lost: OnCrash
    """Called with the error if a merger dies or stops answering."""


def num_processes(layout: Layout, num_learners: int, num_cores: int) -> int:
    """How many merger processes a run gets; 0 for a merger inside the syncer."""
    num_expected = max(2, num_learners)  # a lone learner is rarely meant to stay alone
    if num_expected * layout.numel < OWN_PROCESS_TILES * layout.tile_numel:
        return 0
    # Round the cores down (12 to 8), so that each process gets the same number of lanes.
    power_of_two = 1 << (num_cores.bit_length() - 1)
    return min(layout.num_lanes, power_of_two)


def _setups_for(
    layout: Layout, options: PoolOptions, num_mergers: int, num_cores: int
) -> list[MergerSetup]:
    """A setup for each merger. They get equal shares of this machine's memory and cores."""
    memory_for_state = machine.STATE_SHARE * machine.memory_bytes()  # more state goes to disk
    return [
        MergerSetup(
            layout=layout.to_dict(),
            uplink=options.uplink,
            number=index,
            num_mergers=num_mergers,
            store=options.store,
            scratch=str(options.scratch or ""),
            state_bytes=int(memory_for_state / num_mergers),
            spare_bytes=options.spare_bytes,
            num_threads=max(MIN_THREADS, num_cores // num_mergers),
            tls=options.tls.files if options.tls else None,
        )
        for index in range(num_mergers)
    ]


class MergerPool:
    """All mergers of a run. Its methods raise MergerFailed or MergerLost."""

    def __init__(self, layout: Layout, options: PoolOptions) -> None:
        self._options = options
        self._layout = layout
        self._closing = threading.Event()
        """Set when a thread begins to stop the mergers."""
        self._closed = threading.Event()
        """Set when that thread is done."""
        self._ping_answers: dict[int, str] = {}
        """The last answer to a ping, by the merger's index: why it is slow, if it is."""
        self.mergers: Sequence[MergerHandle] = ()
        num_cores = options.num_cores
        num_children = num_processes(layout, options.num_learners, num_cores)
        setups = _setups_for(layout, options, num_children or 1, num_cores)
        if options.on_ray:
            from atoll.syncer.merger.on_ray import start_actors

            # The setup is only a template: each actor gets its own number and thread count.
            self.mergers = start_actors(setups[0], options.blobs)
        elif num_children:
            self.mergers = [MergerProcess(setup, options.gate, self._lost) for setup in setups]
        else:
            self.mergers = [_InProcessMerger(setups[0], options)]
            return  # it can't be lost without the syncer, so it needs no watching
        new_thread("mergers", self._watch, on_crash=self._lost).start()

    @property
    def warnings(self) -> list[str]:
        """Why mergers are slower than they could be. This doesn't block."""
        answers = set(self._ping_answers.copy().values())
        if isinstance(self.mergers[0], _InProcessMerger):  # an in-process merger isn't pinged
            answers = {self.mergers[0].merger.ping()}
        return sorted(answer for answer in answers if answer)

    def close(self) -> None:
        """Stop the mergers, and wait until they have ended: their successors may need the
        memory.
        """
        self._stop()
        self._closed.wait()  # the thread that noticed a lost merger may still be stopping them

    def _stop(self) -> None:
        """Stop the mergers, unless another call has begun to. In that case, return at once."""
        if self._closing.is_set():
            return
        self._closing.set()
        try:
            for merger in self.mergers:
                merger.close()
        finally:
            self._closed.set()

    def hand_over(self, connection: socket.socket, connection_id: int, lane: int) -> None:
        """Give a learner's connection to the merger that has this lane's tiles."""
        self.mergers[lane % len(self.mergers)].hand_over(connection, connection_id, lane)

    def drop(self, upload_number: int) -> None:
        """Tell all mergers to free an upload's memory. This doesn't wait for them."""
        for merger in self.mergers:
            merger.call("drop", upload_number)

    def check(self, upload: UploadId, digests: tuple[str, ...], files: tuple[str, ...]) -> Checked:
        """Check that all of an upload's tiles have arrived, and have these `digests`. If they were
        sent through a bucket, `files` has their names there.
        """
        per_merger: list[Checked] = self._call("check", upload, digests, files)
        missing = tuple(sorted(tile for checked in per_merger for tile in checked.missing))
        saved = sum((checked.saved for checked in per_merger), Saved())
        codecs = frozenset(codec for checked in per_merger for codec in checked.codecs)
        is_finite = all(checked.is_finite for checked in per_merger)
        return Checked(missing=missing, is_finite=is_finite, saved=saved, codecs=codecs)

    def measure(
        self, fragment: int, chain: Chain, uploads: tuple[int, ...], subset: int | None, lr: float
    ) -> Sums:
        """Compute the norms and inner products of the uploads with these numbers, in all mergers.

        Each tile's values are divided into subsets. The inner products use only the one with the
        index `subset`, or all values if that is None. `lr` is the outer learning rate.
        """
        per_merger: list[Measures] = self._call("measure", fragment, uploads, subset)
        return total_sums(per_merger, len(uploads), chain, lr)

    def merge(self, order: MergeOrder) -> Stored:
        """Have all mergers merge their tiles, and return the new increment's files."""
        return self._write(order.name, order.chain, "merge", order)

    def fold(self, fragment: int, chain: Chain, name: str) -> Stored:
        """Have all mergers write a full copy of the chain's newest version, and return its
        files.
        """
        return self._write(name, chain, "fold", fragment, chain, name)

    def discard(self, name: str) -> None:
        """Delete the files of a version that will never be in the log. They may fill the disk."""
        fragment, _version = fragment_and_version_of(name)
        num_tiles = len(self._layout.tiles[fragment])
        files = files_of(name, num_tiles, num_spares=len(self.mergers))  # one parity file each
        with suppress(StoreError):
            delete_stored(self._options.blobs, files)

    def _write(self, name: str, chain: Chain, method: str, *args: object) -> Stored:
        """Call a method that writes the files called `name`. If it fails, delete what it wrote."""
        try:
            saved: Saved = sum(self._call(method, *args), Saved())
        except MergerFailed:
            self.discard(name)
            raise
        return saved.stored(name, num_mergers=len(self.mergers), before=chain.newest)

    def _call(self, method: str, *args: object) -> list[Any]:
        """Call a method on all mergers, and wait for all of them, even if one fails."""
        futures = [merger.call(method, *args) for merger in self.mergers]
        wait(futures)
        return [future.result() for future in futures]

    def _watch(self) -> None:
        """Ping the mergers until one is lost. The exception then reaches `_lost`."""
        while not self._closing.wait(PING_S):
            pings = [merger.call("ping") for merger in self.mergers]
            for index, ping in enumerate(pings):
                self._await_ping(index, ping)

    def _await_ping(self, index: int, ping: Future[Any]) -> None:
        """Record a merger's answer to a ping. Raises MergerLost if it takes too long."""
        patience_s = SILENCE_S if index in self._ping_answers else START_S
        # Count our own waits, not the clock: the whole machine may have been frozen.
        silent_s = 0.0
        while not wait([ping], PING_S).done:
            silent_s += PING_S
            if silent_s >= patience_s:
                raise MergerLost(f"merger {index} hasn't answered for {silent_s:.0f} s")
        self._ping_answers[index] = ping.result()

    def _lost(self, error: Exception) -> None:
        """Report a lost merger, and stop the other mergers so that no call waits for them."""
        if not self._closing.is_set():
            self._options.on_lost(error)
            self._stop()


class _InProcessMerger:
    """A `MergerHandle` for a merger in the syncer's process. Calls run in the caller's thread."""

    def __init__(self, setup: MergerSetup, options: PoolOptions) -> None:
        import_merger()  # speeds up the imports below, which load torch
        from atoll.syncer.merger.merger import Merger
        from atoll.syncer.merger.server import TileServer

        self.merger = Merger(setup, options.blobs)
        self._server = TileServer(self.merger, options.gate, options.tls, options.on_lost)

    def call(self, method: str, *args: Any) -> Future[Any]:
        future = Future[Any]()
        try:
            future.set_result(getattr(self.merger, method)(*args))
        except MergerFailed as error:
            future.set_exception(error)
        return future

    def hand_over(self, connection: socket.socket, number: int, lane: int) -> None:
        self._server.serve(connection, number, lane)

    def close(self) -> None:
        self._server.close()
        self.merger.close()
