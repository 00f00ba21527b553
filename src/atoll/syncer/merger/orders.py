"""What the syncer and its mergers say to each other. These are plain values, and never tensors."""

from __future__ import annotations

import socket
from concurrent.futures import Future
from typing import Any, Protocol

from msgspec import Struct

from atoll.common.store.log.chain import Chain, Saved, Stored
from atoll.tensors.settings import Codec, MergeSettings

STORE, FULL, NOT_FINITE = "disk", "disk_full", "not_finite"


class MergerSetup(Struct, frozen=True):
    """All that a merger needs to start. It is merger `number` of `num_mergers`."""

    layout: dict[str, Any]
    uplink: Codec
    number: int
    num_mergers: int
    store: str
    """The address of the run's folder or bucket."""
    scratch: str
    """A local folder for state that doesn't fit into memory. Empty: the temporary folder."""
    state_bytes: int
    """How much state may be in memory."""
    num_threads: int
    tls: tuple[str, str] | None = None
    """The files of the certificate and the key."""


class UploadId(Struct, frozen=True):
    """A pseudo-gradient, or version 0 of a fragment. The syncer never uses a number twice."""

    number: int
    fragment: int
    into: str = ""
    """For version 0: its name in the store. Its tiles go there at once, and not into memory."""


class Checked(Struct, frozen=True):
    """What a merger has of an upload."""

    missing: tuple[int, ...] = ()
    is_finite: bool = True
    saved: Saved = Saved()
    """For a complete version 0."""
    codecs: frozenset[Codec] = frozenset()
    """For a complete pseudo-gradient: those of its tiles, apart from buffers."""


class Measures(Struct, frozen=True):
    """A merger's part of `trust.Sums`, for each of its tiles. The syncer adds them up, so that
    the result doesn't depend on the number of mergers.
    """

    squares: list[list[float]]
    products: list[list[list[float]]]
    peaks: list[list[float]]
    """Empty if only a sample was measured."""


class UploadTerm(Struct, frozen=True):
    """An upload, with the coefficients from `trust.Verdict`."""

    upload: int
    parameters: float
    buffers: float
    is_guest: bool


class MergeOrder(Struct, frozen=True):
    """Merge these uploads into the version after `chain`, and write it under `name`."""

    fragment: int
    name: str
    chain: Chain
    terms: tuple[UploadTerm, ...]
    settings: MergeSettings


class Failure(Struct, frozen=True):
    """Why an order wasn't carried out. `code` is `STORE`, `FULL` or `NOT_FINITE`."""

    code: str
    sentence: str


class MergerCalls(Protocol):
    """A merger, wherever it runs. Several calls may be under way at once."""

    def check(self, upload: UploadId, digests: tuple[str, ...], files: tuple[str, ...]) -> Checked:
        """Compare what has arrived with a commit. In a bucket, first read it from these `files`."""

    def measure(self, fragment: int, uploads: tuple[int, ...], sample: int | None) -> Measures:
        """Measure complete uploads. For `sample`, see `merge.products`."""

    def merge(self, order: MergeOrder) -> Saved:
        """Merge, and write the increment durably. If the syncer doesn't commit it, the next order's
        chain shows that.
        """

    def fold(self, fragment: int, chain: Chain, name: str) -> Saved:
        """Write a full copy of the chain's newest version."""

    def drop(self, upload: int) -> None:
        """Free an upload's memory, and stop receiving it."""

    def ping(self) -> str:
        """Show that this merger is alive. Returns why it is slower than it could be, if it is."""


class MergerHandle(Protocol):
    """The syncer's end of one merger."""

    def call(self, method: str, *args: Any) -> Future[Any]:
        """Start one of `MergerCalls`. The future may raise MergerFailed or MergerLost."""

    def hand_over(self, connection: socket.socket, number: int, lane: int) -> None:
        """Let the merger serve a connection from which nothing was read. Never blocks."""

    def close(self) -> None:
        """Stop the merger."""


# ---------------------------------------------------------------- requests for tiles


class TileRequest(Struct, frozen=True):
    """A request that has arrived at a merger. `headers` have lower-case names."""

    connection: int
    merger: int
    method: str
    path: str
    headers: dict[str, str]


class Denied(Struct, frozen=True, tag=True):
    """Answer with this refusal."""

    status: int
    code: str
    sentence: str
    retry_s: int = 0


class Receive(Struct, frozen=True, tag=True):
    """Receive a tile. Without an `upload` it is no longer needed, so read it and say yes."""

    upload: UploadId | None
    tile: int
    num_bytes: int


class SendFile(Struct, frozen=True, tag=True):
    """Send a file of the store as it is."""

    name: str


class SendFolded(Struct, frozen=True, tag=True):
    """Add up a tile's files, and send the values."""

    fragment: int
    tile: int
    files: tuple[Stored, ...]
    codec: Codec = "fp32"


class Permit(Struct, frozen=True):
    """The syncer's decision about a request. A `guest` may have `max_connections` in each lane."""

    action: Denied | Receive | SendFile | SendFolded
    has_pass: bool = False
    guest: str = ""
    max_connections: int = 0


class GateCalls(Protocol):
    """The syncer, as a merger's server sees it. It decides about every request, so its passes and
    limits hold for all mergers together. These calls never block.
    """

    def admit(self, request: TileRequest) -> Future[Permit]:
        """Decide about a request. A guest may have to wait for the answer."""

    def done(self, learner: str, upload: int, received: int, sent: int) -> None:
        """A permitted request is over. `upload` is 0 unless it was to `Receive`."""
