"""The interface that every transport implements (`Transport`), and its uploads (`Parcel`)."""

from __future__ import annotations

import hashlib
import json
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec
from torch import Tensor

from atoll.core.ids import Cut
from atoll.links.bulk_connection import RateLimit, Request
from atoll.links.endpoint import Endpoint
from atoll.links.transfer_threads import Connection, TransferThreads
from atoll.tensors import FragmentLayout
from atoll.tensors.published import Published
from atoll.tensors.raw_bytes import byte_view
from atoll.tensors.settings import Codec
from atoll.wire.protocol import COMMIT, CONTRIBUTION, INITIAL

NUM_CONNECTIONS = 6

Announced = tuple[int, str]
"""A version that the syncer has announced, and its digest."""


@dataclass(frozen=True)
class Parcel:
    """An upload. `place` is its URL path in the run, and `commit` the body of the last request."""

    place: str
    body: memoryview
    commit: bytes

    def commit_request(self, endpoint: Endpoint) -> Request:
        """The request that completes the upload, once all parts are sent."""
        path = endpoint.path(f"{self.place}/{COMMIT}")
        return Request("POST", path, self.commit, {"Content-Type": "application/json"})


def parcel_of(fragment: int, codec: Codec, payload: Tensor, cut: Cut | None = None) -> Parcel:
    """A parcel containing a cut, or version 0 if `cut` is None."""
    place = INITIAL.format(fragment=fragment)
    if cut is not None:
        place = CONTRIBUTION.format(cut=cut.id, fragment=fragment)
    body = byte_view(payload)
    sha256 = hashlib.sha256(body).hexdigest()
    commit = {
        "codec": codec,
        "bytes": body.nbytes,
        "sha256": sha256,
        "cut": msgspec.to_builtins(cut),
    }
    return Parcel(place, body, json.dumps(commit).encode())


class Control(Protocol):
    """Carries control messages. Its threads report the following to `Transport.tell`.

    LinkUp             connected
    LinkDown           the connection was lost, or couldn't be made
    a string           a frame from the syncer
    RefusedError       the syncer doesn't accept this pass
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
    """A transport between one process and the syncer. It opens nothing until it is used.

    `tell` is called with whatever the control link receives, and with any exception that crashes a
    transfer thread. `upload` and `download` block. They run in the calling thread, on its
    connection `own`, and share the work with any of the `workers` that are free.
    """

    endpoint: Endpoint
    tell: Callable[[Any], None] = lambda _: None
    max_up_mbit_s: float = 0.0
    num_connections: int = NUM_CONNECTIONS

    def __post_init__(self) -> None:
        self.pace = RateLimit(self.max_up_mbit_s)
        self.workers = TransferThreads(self.num_connections, self.connect, self.tell)

    @abstractmethod
    def connect(self) -> Connection:
        """A connection for one thread's requests. The caller closes it."""

    @abstractmethod
    def control(self) -> Control:
        """The control link, not connected yet. The caller closes it."""

    @abstractmethod
    def upload(
        self, own: Connection, parcel: Parcel, wanted: Callable[[], bool], again: bool
    ) -> None:
        """Send all parts and commit. Raises LinkBrokenError, RefusedError or GivenUpError.

        If this upload was tried before (`again`), send only the parts that haven't arrived.
        `wanted` is called before each part to check that the upload is still needed.
        """

    @abstractmethod
    def download(
        self,
        own: Connection,
        fragment: int,
        whole: FragmentLayout,
        codec: Codec,
        base: Published | None,
        announced: Announced,
    ) -> Published:
        """Fetch the announced version or a later one. `base` is the version that we already have.

        Raises LinkBrokenError, RefusedError or BadCopyError.
        """

    def close(self) -> None:  # noqa: B027  # optional
        """Release anything the connections share. Closing the control link must also do this."""
