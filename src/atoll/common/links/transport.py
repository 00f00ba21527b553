"""Uploads pseudo-gradients and downloads new versions of the model, over any kind of link.

The model is split into *fragments*, and a fragment is transferred as several files called *tiles*.
The syncer's *merger* processes do the arithmetic, and a *lane* is a group of tiles that one merger
handles. A *pseudo-gradient* is the change that a learner's training has made to one fragment.

* An upload writes its tiles, and then sends a *commit* request. The answer lists the tiles that are
  still missing, so an interrupted upload resumes by committing first.
* A download gets the list of a version's files (a `Chain`), and reads them by name. A chain has
  a *full copy* of some version, and an *increment* with the changes for each later version. Usually
  the reader only needs the increments since the version that it has.

`Transport` has this logic, including retries. Its subclasses in `over_network.py` and
`over_store.py` only say where files and requests go.
"""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, ClassVar, Protocol, TypeVar

import msgspec

from atoll.common.links import BadCopyError, GivenUpError, LinkBrokenError
from atoll.common.links.bulk_connection import Request
from atoll.common.links.endpoint import Endpoint
from atoll.common.links.rate_limit import RateLimit
from atoll.common.links.tile_upload import TileUpload
from atoll.common.links.transfer_threads import Connection, TransferThreads
from atoll.common.protocol.constants import COMMIT, Committed
from atoll.common.store.interface import Body
from atoll.common.store.log import TileDamaged
from atoll.common.store.log.chain import Chain
from atoll.common.store.log.download import Arrivals, CopyDiffers, Download
from atoll.common.store.log.values import TileReader
from atoll.tensors import Layout
from atoll.tensors.published import Published, Update, Version
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import Tile

T = TypeVar("T")
NEWEST = sys.maxsize
"""Pass this as `at_least` to get the newest version, even if it hasn't been announced yet."""
NUM_CONNECTIONS = 6
TRIES = 3
"""How many attempts are made back to back. After that, the learner's core decides when to retry."""


class Control(Protocol):
    """Carries control messages. Its threads report the following to `Transport.tell`.

    LinkUp             connected
    LinkDown           the connection was lost, or couldn't be made
    a string           a frame from the syncer
    RefusedError       the syncer doesn't accept our credentials
    another exception  one of its threads has crashed
    """

    def connect(self) -> None:
        """Start connecting, unless already connected or connecting. Doesn't block."""

    def send(self, frame: str) -> None:
        """Send a frame soon. It replaces one that is still waiting. Doesn't block."""

    def close(self, limit_s: float) -> None:
        """Send any pending frame and disconnect."""


@dataclass(eq=False, repr=False)
class Transport(ABC):
    """Moves tiles between one process and the syncer. It opens nothing until it is used.

    `tell` is called with whatever the control link receives (see `Control`), and with any exception
    that crashes a transfer thread.

    `upload` and `download` block. They run in the calling thread, on `caller_connection`, and
    share the work with any free threads of their direction's pool, `up` or `down`. The pools are
    separate because otherwise a large download would leave the uplink idle.

    The methods for downloading build on each other:

        get        one file
        reader     the files of one tile
        fetch      the files of all tiles of a fragment, as an `Update` that isn't applied yet
        download   the same, but it applies the update and returns the fragment's values
    """

    endpoint: Endpoint
    tell: Callable[[Any], None] = lambda _: None
    max_up_mbit_s: float = 0.0
    """The limit on the upload speed. 0: no limit."""
    num_connections: int = NUM_CONNECTIONS
    """The number of threads in each pool. Each thread has its own connection."""
    is_served: ClassVar[bool]
    """Whether files come from a merger, which can add up increments for us, and not a store."""

    def __post_init__(self) -> None:
        self.num_received = 0
        """Roughly how many bytes of tiles were downloaded."""
        self.up_limit = RateLimit(self.max_up_mbit_s)
        self.up = TransferThreads(self.num_connections, self.connect, self.tell)
        """The threads for uploads. `up.carry` spreads the tiles of one transfer over them."""
        self.down = TransferThreads(self.num_connections, self.connect, self.tell)
        """The threads for downloads."""

    def stop(self, limit_s: float) -> None:
        """Interrupt all transfers, and wait up to `limit_s` for each direction's threads."""
        self.up.stop(limit_s)
        self.down.stop(limit_s)

    @abstractmethod
    def connect(self) -> Connection:
        """A connection for one thread's requests. The caller closes it."""

    @abstractmethod
    def control(self) -> Control:
        """The control link, not connected yet. The caller closes it."""

    @abstractmethod
    def put(self, connection: Connection, place: str, tile: int, body: Body, lane: int) -> None:
        """Write one tile of the upload whose path is `place`, unless the tile is there already."""

    @abstractmethod
    def get(self, connection: Connection, lane: int, name: str, max_bytes: int) -> Body | None:
        """Read one of the run's files. None if it doesn't exist."""

    @abstractmethod
    def chain(self, connection: Connection, fragment: int, base: int, at_least: int) -> Chain:
        """List the files of a fragment's newest version.

        `base` is the version that the reader has (-1: none). `at_least` is a version that the
        syncer has announced, so the result won't be older than that.
        """

    def upload(
        self,
        caller_connection: Connection,
        upload: TileUpload,
        wanted: Callable[[], bool],
        again: bool,
    ) -> None:
        """Send all tiles and commit. Raises LinkBrokenError, RefusedError or GivenUpError.

        If this upload was tried before (`again`), send only the tiles that haven't arrived.
        `wanted` is called before each tile to check that the upload is still needed.

        Each attempt sends some tiles and commits, and the answer says what the next must send.
        """
        all_tiles = range(len(upload.layout.tiles[upload.fragment]))
        # After an interruption, send nothing at first: the commit's answer says what is missing.
        to_send: Sequence[int] = () if again else all_tiles
        for attempt in range(1, TRIES + 2):  # one extra, for an attempt that only commits
            try:
                self.send_tiles(caller_connection, upload, to_send, wanted)
                to_send = self._commit(caller_connection, upload, wanted)
                if not to_send:
                    return
            except LinkBrokenError:
                if attempt >= TRIES:
                    raise
                to_send = ()  # we don't know what has arrived, so begin with a commit
        raise LinkBrokenError("its tiles keep getting lost or damaged on their way")

    def send_tiles(
        self,
        caller_connection: Connection,
        upload: TileUpload,
        numbers: Sequence[int] | None = None,
        wanted: Callable[[], bool] = lambda: True,
    ) -> None:
        """Send these tiles, or all of them, without a commit."""
        order = in_lane_order(upload.layout, upload.fragment, numbers)
        self.up.carry(caller_connection, order, partial(self._send_tile, upload, wanted))

    def _send_tile(
        self, upload: TileUpload, wanted: Callable[[], bool], connection: Connection, tile: int
    ) -> None:
        """Send one tile, and measure the link's speed with it. Several threads call this."""
        _raise_unless(wanted)
        tiles = upload.layout.tiles[upload.fragment]
        lane = tiles[tile].owner(upload.layout.num_lanes)
        body = upload.body(tile)

        def put() -> Body:
            self.put(connection, upload.place, tile, body, lane)
            return body  # `measure` needs its size

        self.up.measure(put, shows_speed=_shows_speed(tiles, tile))

    def _commit(
        self, caller_connection: Connection, upload: TileUpload, wanted: Callable[[], bool]
    ) -> Sequence[int]:
        """Commit, and return the tiles that are missing.

        If the tiles travel through a storage bucket, the mergers may still be reading them from
        there. This repeats the request until they have finished.
        """
        path = self.endpoint.path(f"{upload.place}/{COMMIT}")
        request = Request("POST", path, upload.commit())
        while True:
            _raise_unless(wanted)
            answer = decoded(caller_connection.ask(request), Committed)
            if not answer.is_reading:
                # Ignore numbers that aren't tiles of this upload. By now, `digests` has them all.
                return [tile for tile in answer.missing if tile in upload.digests]
            self.up.note_progress()  # so that the wait doesn't look like a stalled upload

    def download(
        self,
        caller_connection: Connection,
        layout: Layout,
        fragment: int,
        base: Published | None,
        at_least: int = 0,
    ) -> Published:
        """Download a fragment's newest version, and return all of its values.

        `base` is the reader's current copy, if any. Unlike `fetch`, this also applies the update.
        """
        update = self.fetch(caller_connection, layout, fragment, base, at_least)
        if base is not None and base.version == update.version:
            return base
        newest = Published.after(update, layout.tiles[fragment], base)
        # Only some versions are published with a checksum.
        if update.checksum not in (None, newest.checksums[newest.version]):
            raise BadCopyError(f"version {newest.version} has the wrong checksum")
        return newest

    def fetch(
        self,
        caller_connection: Connection,
        layout: Layout,
        fragment: int,
        base: Version | None,
        at_least: int = 0,
        own_files: Callable[[], Sequence[TileFile]] | None = None,
        kept: Arrivals | None = None,
    ) -> Update:
        """Download the files that update a fragment from `base` to its newest version.

        `base` is the version that the reader has, if any. Without a base, `own_files` returns the
        reader's initial weights, so that tiles that equal version 0 needn't be downloaded. `kept`
        collects the tiles as they arrive: pass the same dictionary again to resume after an error.

        Raises LinkBrokenError, RefusedError or BadCopyError.
        """
        tiles = layout.tiles[fragment]
        base_version = -1 if base is None else base.version
        chain = self.chain(caller_connection, fragment, base_version, at_least)
        try:
            while True:  # once for each chain that we try
                if len(chain.full.tiles) != len(tiles):
                    raise BadCopyError(f"fragment {fragment} has other tiles in this run")
                try:
                    download = Download(
                        chain, tiles, base, own_files, is_served=self.is_served, arrivals=kept
                    )
                    return self._read_tiles(caller_connection, layout, fragment, download)
                except TileDamaged:  # also raised for a missing file
                    # The syncer may have written a new full copy during our download, and deleted
                    # the old files. If so, try the new chain. Otherwise the damage is real.
                    old_full_copy = chain.full.name
                    chain = self.chain(caller_connection, fragment, base_version, NEWEST)
                    if chain.full.name == old_full_copy:
                        raise
        except (CopyDiffers, TileDamaged, ValueError) as error:
            raise BadCopyError(str(error)) from error

    def _read_tiles(
        self, caller_connection: Connection, layout: Layout, fragment: int, download: Download
    ) -> Update:
        """Read all tiles of a fragment in parallel. `download` chooses each tile's files."""

        def read(connection: Connection, tile: int) -> None:
            download.read(self.reader(connection, layout, fragment, tile), tile)

        self.down.carry(caller_connection, in_lane_order(layout, fragment), read)
        return download.result()

    def reader(
        self, connection: Connection, layout: Layout, fragment: int, tile: int
    ) -> TileReader:
        """A reader for the files of one tile, which downloads them on `connection`."""
        tiles = layout.tiles[fragment]

        def get(name: str, max_bytes: int) -> Body | None:
            lane = tiles[tile].owner(layout.num_lanes)
            move = partial(self.get, connection, lane, name, max_bytes)
            body = self.down.measure(move, shows_speed=_shows_speed(tiles, tile))
            self.num_received += len(body or b"")
            return body

        return TileReader(get, tiles)

    def close(self) -> None:  # noqa: B027  # optional
        """Release anything the connections share. Closing the control link must also do this."""


def decoded(body: bytes, kind: type[T]) -> T:
    """Decode the syncer's JSON answer as `kind`. Raises LinkBrokenError if that fails."""
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.MsgspecError as error:
        raise LinkBrokenError(f"the answer isn't from an Atoll syncer: {error}") from error


def _shows_speed(tiles: Sequence[Tile], number: int) -> bool:
    """Whether a tile is large enough for its transfer time to show the link's speed.

    A fragment's small tiles, such as a norm's weights, take one round trip on any link.
    """
    return 2 * tiles[number].size >= max(tile.size for tile in tiles)


def _raise_unless(wanted: Callable[[], bool]) -> None:
    if not wanted():
        raise GivenUpError("this pseudo-gradient isn't needed any more")


def in_lane_order(layout: Layout, fragment: int, numbers: Sequence[int] | None = None) -> list[int]:
    """Order a fragment's tile numbers (or only `numbers`) so that they alternate between lanes.

    In their natural order, all connections would carry tiles of one matrix, and wait for the same
    merger. If tiles 0 to 2 are in one lane, and tiles 3 and 4 in another, this gives 0, 3, 1, 4, 2.
    """
    tiles = layout.tiles[fragment]
    if numbers is None:
        numbers = range(len(tiles))
    # Each lane counts its own tiles, so all first tiles come before all second ones.
    counters = [count() for _ in range(layout.num_lanes)]
    return sorted(numbers, key=lambda tile: next(counters[tiles[tile].owner(layout.num_lanes)]))


for _kind in (Chain, Committed):  # msgspec may crash if two threads race to first use a class
    msgspec.json.Decoder(_kind)
