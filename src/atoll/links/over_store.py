"""The store transport: moves tensors as files in a store, such as a bucket.

A learner writes each contribution to the store in parts, and commits it with a letter. It reads new
versions straight from the run's files, because the syncer saves a version before announcing it.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from atoll.blobs import StoreError
from atoll.links import BadCopyError, GivenUpError, LinkBrokenError
from atoll.links.bulk_connection import Answer, Request
from atoll.links.conversation import Conversation
from atoll.links.letters import LONGEST_BYTES
from atoll.links.transfer_threads import Connection
from atoll.links.transport import Announced, Parcel, Transport
from atoll.run_log.names import ALL, VERSIONS, read_name, steps_to
from atoll.tensors import FragmentLayout
from atoll.tensors.published import DigestMismatchError, Published, Update, apply_update
from atoll.tensors.settings import Codec


class StoreConnection:
    """Sends requests as letters. All connections in a process share one conversation."""

    sock: socket.socket | None = None

    def __init__(self, talk: Conversation) -> None:
        self._talk = talk

    def ask(self, request: Request, into: memoryview | None = None) -> Answer:
        """Send a request and read its answer."""
        assert into is None, "tensors are read from the store"
        return self._talk.ask(request)

    def close(self) -> None:
        """Nothing to do: `StoreTransport.close` ends the conversation, and the store stays the same
        when another syncer takes over.
        """

    abort = reconnect = close


class StoreTransport(Transport):
    """Talks to the syncer through a store."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._talk = Conversation(self.endpoint, self.tell)

    def connect(self) -> StoreConnection:
        """See `Transport`."""
        return StoreConnection(self._talk)

    def control(self) -> Conversation:
        """See `Transport`."""
        return self._talk

    def close(self) -> None:
        """See `Transport`."""
        self._talk.close(2.0)

    def upload(
        self, own: Connection, parcel: Parcel, wanted: Callable[[], bool], again: bool
    ) -> None:
        """See `Transport`. Writes the parts to the store, and sends their names with the commit."""
        store, place = self._talk.store(), self._talk.place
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
        self._talk.ask(parcel.commit_request(self.endpoint), names)

    def download(
        self,
        own: Connection,
        fragment: int,
        whole: FragmentLayout,
        codec: Codec,
        base: Published | None,
        announced: Announced,
    ) -> Published:
        """See `Transport`. Reads exactly the announced version from the run's files."""
        version, digest = announced
        store = self._talk.store()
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
            # The files are an optional full copy, followed by the later changes.
            if files and (first := read_name(files[0])).form == ALL:
                update = Update(first.version, first.digest, "full", (bodies.pop(0),))
                base = apply_update(None, update, "fp32", whole.numel)
            steps = tuple(bodies[index] for index in sorted(bodies))
            update = Update(version, digest, "increments", steps)
            return apply_update(base, update, codec, whole.numel, whole.num_exact)
        except (DigestMismatchError, ValueError, RuntimeError) as error:
            raise BadCopyError(str(error)) from error


@contextmanager
def _as_link_errors() -> Iterator[None]:
    try:
        yield
    except StoreError as error:
        raise LinkBrokenError(str(error)) from error
