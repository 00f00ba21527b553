"""The interfaces and messages between the syncer and its mergers.

The syncer calls a merger through `MergerCalls`. A merger calls the syncer through `GateCalls`, to
ask whether it may serve a learner's request for a *tile* (a chunk of a fragment). Mergers may run
in other processes, so all messages are plain serializable values, and never tensors.

A `Chain` lists the files of a fragment's newest version: a full copy, and an *increment* (change of
the weights) for each merge since. `Stored` describes one of these, and `Saved` a merger's part of
it. A *guest* is an untrusted learner. A *lane* is a share of the tiles, with its own connections.
"""

from __future__ import annotations

import socket
from concurrent.futures import Future
from typing import Any, Protocol

from msgspec import Struct

from atoll.common.store.log.chain import Chain, Saved, Stored
from atoll.tensors.settings import Codec, MergeSettings

# The codes of a `Failure`.
STORE_FAILED = "disk"
DISK_IS_FULL = "disk_full"
NOT_FINITE = "not_finite"


class MergerSetup(Struct, frozen=True):
    """All that a merger needs to start. It is merger `number` of `num_mergers`."""

    layout: dict[str, Any]
    """How the model is split into fragments and tiles (`Layout.to_dict`)."""
    uplink: Codec
    """The codec in which learners usually send pseudo-gradients."""
    number: int
    num_mergers: int
    store: str
    """The address of the run's folder or bucket."""
    scratch: str
    """A local folder for state that doesn't fit into memory. Empty: the temporary folder."""
    state_bytes: int
    """How much outer momentum the merger may keep in memory. The rest goes to `scratch`."""
    num_threads: int
    tls: tuple[str, str] | None = None
    """The files of the certificate and the key."""
    spare_bytes: int = 0
    """The momentum also goes to `scratch` if less than this much memory would stay free."""


class UploadId(Struct, frozen=True):
    """Identifies the upload of one fragment of a pseudo-gradient, or of version 0 (the initial
    weights). The syncer never uses a number twice.
    """

    number: int
    fragment: int
    into: str = ""
    """For version 0: its name in the store, where its tiles are written as they arrive. Empty for a
    pseudo-gradient, which stays in memory.
    """

    @property
    def is_initial(self) -> bool:
        """Whether this is version 0, rather than a pseudo-gradient."""
        return bool(self.into)


class Checked(Struct, frozen=True):
    """The result of checking an upload, such as which tiles are still missing."""

    missing: tuple[int, ...] = ()
    is_finite: bool = True
    saved: Saved = Saved()
    """For a complete version 0: the files that were written."""
    codecs: frozenset[Codec] = frozenset()
    """For a complete pseudo-gradient: the codecs of its tiles, apart from the tiles of buffers."""


class Measures(Struct, frozen=True):
    """What a merger has measured in the uploads of a merge, per tile. The syncer adds up the tiles,
    so that the result doesn't depend on the number of mergers.
    """

    squares: list[list[float]]
    """Squared norms, as [tile][upload]."""
    products: list[list[list[float]]]
    """The inner product of each pair of uploads, as [tile][upload][upload]."""
    peaks: list[list[float]]
    """Largest absolute values, as [tile][upload]. Empty if only a subset was measured."""


class UploadTerm(Struct, frozen=True):
    """An upload to merge, with its coefficients."""

    upload: int
    """Its `UploadId.number`."""
    parameters: float
    """Its coefficient in the weighted sum of the pseudo-gradients."""
    buffers: float
    """Its coefficient in the average of the model's buffers, such as BatchNorm statistics."""
    is_guest: bool


class MergeOrder(Struct, frozen=True):
    """Merge these uploads into the version after `chain`, and write it under `name`."""

    fragment: int
    name: str
    chain: Chain
    terms: tuple[UploadTerm, ...]
    settings: MergeSettings


class Failure(Struct, frozen=True):
    """Why a merger's call failed. `code` is `STORE_FAILED`, `DISK_IS_FULL` or `NOT_FINITE`."""

    code: str
    sentence: str


class MergerCalls(Protocol):
    """The calls that the syncer makes to a merger. Several may be in progress at once."""

    def check(self, upload: UploadId, digests: tuple[str, ...], files: tuple[str, ...]) -> Checked:
        """Compare the tiles that have arrived with the `digests` that their sender has stated. In
        a bucket, first read the tiles from `files`.
        """

    def measure(self, fragment: int, uploads: tuple[int, ...], sample: int | None) -> Measures:
        """Compute the norms and inner products of the complete uploads with these numbers. To save
        time, the products use only one of each tile's `tiles.SAMPLES` equal parts: the one with the
        index `sample`. If that is None, they use all values.
        """

    def merge(self, order: MergeOrder) -> Saved:
        """Merge, and write the increment durably. The syncer may never commit it to the log; the
        merger can tell from the next order's chain.
        """

    def fold(self, fragment: int, chain: Chain, name: str) -> Saved:
        """Write a full copy of the chain's newest version."""

    def drop(self, upload: int) -> None:
        """Free an upload's memory, and stop receiving it."""

    def ping(self) -> str:
        """Show that this merger is alive. Returns why it is slower than it could be, if it is."""


class MergerHandle(Protocol):
    """The syncer's handle on one merger, wherever that runs."""

    def call(self, method: str, *args: Any) -> Future[Any]:
        """Start one of `MergerCalls`. The future may raise MergerFailed or MergerLost."""

    def hand_over(self, connection: socket.socket, number: int, lane: int) -> None:
        """Let the merger serve a connection from which nothing was read. Never blocks. `number`
        identifies the connection, and comes back in `TileRequest.connection`.
        """

    def close(self) -> None:
        """Stop the merger."""


# ---------------------------------------------------------------- requests for tiles


class TileRequest(Struct, frozen=True):
    """A request that has arrived at a merger. `headers` have lower-case names."""

    connection: int
    """The syncer's number for the connection on which it came."""
    merger: int
    """The merger's `MergerSetup.number`."""
    method: str
    path: str
    headers: dict[str, str]


class Denied(Struct, frozen=True, tag=True):
    """Tells a merger to refuse the request with this error."""

    status: int
    code: str
    sentence: str
    retry_s: int = 0
    """The `Retry-After` header; 0 to send none."""


class Receive(Struct, frozen=True, tag=True):
    """Tells a merger to receive a tile. If `upload` is None, the tile is no longer needed: the
    merger discards it, and reports success.
    """

    upload: UploadId | None
    tile: int
    num_bytes: int


class SendFile(Struct, frozen=True, tag=True):
    """Tells a merger to send a file from the store unchanged."""

    name: str


class SendFolded(Struct, frozen=True, tag=True):
    """Tells a merger to add up a tile's full copy and increments (`files`), and send the result."""

    fragment: int
    tile: int
    files: tuple[Stored, ...]
    codec: Codec = "fp32"


class Permit(Struct, frozen=True):
    """The syncer's decision about a request."""

    action: Denied | Receive | SendFile | SendFolded
    has_pass: bool = False
    """Whether the request had a valid pass, the access credential in an invite."""
    guest: str = ""
    """The name on the invite if the client is a guest; otherwise empty."""
    max_connections: int = 0
    """How many connections that guest may have in each lane."""


class GateCalls(Protocol):
    """The calls that a merger's server makes to the syncer. The syncer decides about every request,
    so access checks and limits apply to all mergers together. These calls never block.
    """

    def admit(self, request: TileRequest) -> Future[Permit]:
        """Decide about a request. A guest may have to wait for the answer."""

    def done(self, learner: str, upload: int, received: int, sent: int) -> None:
        """Report that a permitted request has ended, and its traffic in bytes. `upload` is the
        upload's number if a tile was being received for one, and otherwise 0.
        """
