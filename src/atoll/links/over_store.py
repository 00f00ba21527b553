"""Sends and fetches tensors through a store, such as a bucket.

Learners write contributions as blobs. They read versions from the run's log: the syncer saves a
version there before it announces it.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from atoll.blobs import StoreError
from atoll.links import GivenUpError, LinkBrokenError
from atoll.links.bulk_connection import Answer, RateLimit, Request
from atoll.links.conversation import Conversation
from atoll.links.endpoint import Endpoint
from atoll.links.letters import LONGEST_BYTES
from atoll.links.over_network import Announced, BadCopyError, NetworkWay, Parcel, commit_of
from atoll.links.transfer_threads import Connection, TransferThreads
from atoll.run_log.names import ALL, VERSIONS, read_name, steps_to
from atoll.tensors import FragmentLayout
from atoll.tensors.published import DigestMismatchError, Published, Update, apply_update
from atoll.tensors.settings import Codec


class StoreConnection:
    """Sends requests as letters. All connections of a learner share one conversation."""

    sock: socket.socket | None = None

    def __init__(self, endpoint: Endpoint, talk: Conversation) -> None:
        self.endpoint = endpoint
        self._talk = talk

    def ask(self, request: Request, into: memoryview | None = None) -> Answer:
        """Send a request and read its answer."""
        assert into is None, "tensors are read from the store"
        return self._talk.ask(request)

    def close(self) -> None:
        """Nothing to do: `StoreWay.close` ends the conversation, and the store stays the same when
        another syncer takes over.
        """

    abort = reconnect = close


class StoreWay:
    """Talks to the syncer through a store."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self._talk = Conversation(endpoint)

    def connect(self, pace: RateLimit) -> StoreConnection:
        """A connection for requests. `pace` isn't needed: `uploads` limits the speed."""
        return StoreConnection(self.endpoint, self._talk)

    def control(self, tell: Callable[[object], None]) -> Conversation:
        """The control link, not connected yet."""
        self._talk.tell = tell
        return self._talk

    def uploads(self, workers: TransferThreads, pace: RateLimit) -> StoreUploader:
        """Create the uploader."""
        return StoreUploader(workers, self._talk, pace)

    def downloads(self, workers: TransferThreads, codec: Codec) -> StoreDownloader:
        """Create the downloader."""
        return StoreDownloader(workers, self._talk, codec)

    def close(self) -> None:
        """End the conversation."""
        self._talk.close(2.0)


@dataclass(frozen=True)
class StoreUploader:
    """Writes parcels to the store, and tells the syncer their names."""

    workers: TransferThreads
    talk: Conversation
    pace: RateLimit

    def send(
        self, own: Connection, parcel: Parcel, wanted: Callable[[], bool], again: bool
    ) -> None:
        """Write all parts and commit. See `over_network.Uploader.send`."""
        store, place = self.talk.store(), self.talk.place
        folder = place.parts(parcel.place)
        starts = range(0, max(1, parcel.body.nbytes), LONGEST_BYTES)
        names = tuple(f"{folder}/{index:04d}" for index in range(len(starts)))

        def put(_: Connection, index: int) -> None:
            if not wanted():
                raise GivenUpError("this cut isn't needed any more")
            part = parcel.body[starts[index] : starts[index] + LONGEST_BYTES]
            self.pace.take(part.nbytes)
            with _as_link_errors():
                store.create(names[index], part)

        with _as_link_errors():
            written = {*store.names(folder)} if again else set()
        missing = [index for index, name in enumerate(names) if name not in written]
        self.workers.carry(own, missing, put)
        self.talk.ask(commit_of(own.endpoint, parcel), names)


@dataclass(frozen=True)
class StoreDownloader:
    """Reads versions from the run's log."""

    workers: TransferThreads
    talk: Conversation
    codec: Codec

    def fetch(
        self,
        own: Connection,
        fragment: int,
        whole: FragmentLayout,
        base: Published | None,
        announced: Announced,
    ) -> Published:
        """The announced version.

        Raises LinkBrokenError, RefusedError or BadCopyError.
        """
        version, digest = announced
        store = self.talk.store()
        with _as_link_errors():
            names = store.names(f"{VERSIONS}/{fragment:02d}")
        files = steps_to(version, digest, names, -1 if base is None else base.version)
        if files is None:
            raise BadCopyError(f"version {version} of fragment {fragment} is not in the store")
        bodies: dict[int, memoryview] = {}

        def read(_: Connection, index: int) -> None:
            with _as_link_errors():
                body = store.get(files[index])
            if body is None:
                raise BadCopyError(f"{files[index]} was deleted during the download")
            bodies[index] = memoryview(bytearray(body))

        self.workers.carry(own, range(len(files)), read)
        try:
            if files and (first := read_name(files[0])).form == ALL:
                update = Update(first.version, first.digest, "full", (bodies.pop(0),))
                base = apply_update(None, update, "fp32", whole.numel)
            steps = tuple(bodies[index] for index in sorted(bodies))
            update = Update(version, digest, "increments", steps)
            return apply_update(base, update, self.codec, whole.numel, whole.num_exact)
        except (DigestMismatchError, ValueError, RuntimeError) as error:
            raise BadCopyError(str(error)) from error


@contextmanager
def _as_link_errors() -> Iterator[None]:
    try:
        yield
    except StoreError as error:
        raise LinkBrokenError(str(error)) from error


Way = NetworkWay | StoreWay


def way_to(endpoint: Endpoint) -> Way:
    """The way to the syncer that the run's invite describes."""
    return StoreWay(endpoint) if endpoint.store else NetworkWay(endpoint)
