"""The network transport: moves tensors in parts, over several connections at once.

An upload sends its parts and then a commit. After a failure, it resends only the missing parts.

A download contains either the changes since the learner's version, or all values. The learner works
out the expected size from the layout and the codec, and checks the digest of the result.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Sequence
from zlib import crc32

from atoll.links import RESEND, BadCopyError, GivenUpError, LinkBrokenError, RefusedError
from atoll.links.bulk_connection import Answer, BulkConnection, Request
from atoll.links.control_link import ControlLink
from atoll.links.transfer_threads import Connection
from atoll.links.transport import Announced, Parcel, Transport
from atoll.tensors import FragmentLayout
from atoll.tensors.published import DigestMismatchError, Published, Update, apply_update
from atoll.tensors.settings import Codec
from atoll.tensors.sizes import encoded_bytes
from atoll.wire.protocol import (
    CRC_HEADER,
    FORM_HEADER,
    FRAGMENT,
    KEPT_INCREMENTS,
    PART_BYTES,
    PARTS,
    VERSION_HEADER,
    num_parts,
    part_at,
)

TRIES = 3
"""How many attempts are made back to back. After that, the core decides when to retry."""


class NetworkTransport(Transport):
    """Talks to the syncer directly."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._buffers: deque[bytearray] = deque()
        """Buffers from finished downloads, kept for reuse."""

    def connect(self) -> BulkConnection:
        """See `Transport`."""
        return BulkConnection(self.endpoint, self.pace)

    def control(self) -> ControlLink:
        """See `Transport`."""
        return ControlLink(self.endpoint, self.tell)

    # ------------------------------------------------------------ uploads

    def upload(
        self, own: Connection, parcel: Parcel, wanted: Callable[[], bool], again: bool
    ) -> None:
        """See `Transport`."""
        for attempt in range(1, TRIES + 1):
            missing = self._missing(own, parcel) if again else range(num_parts(parcel.body.nbytes))
            try:
                self._send_parts(own, parcel, missing, wanted)
                own.ask(parcel.commit_request(self.endpoint))
                return
            except (LinkBrokenError, RefusedError) as error:
                retryable = isinstance(error, LinkBrokenError) or error.code in RESEND
                if attempt == TRIES or not retryable:
                    raise
                again = True

    def _send_parts(
        self, own: Connection, parcel: Parcel, parts: Sequence[int], wanted: Callable[[], bool]
    ) -> None:
        def send_part(connection: Connection, index: int) -> None:
            if not wanted():
                raise GivenUpError("this cut isn't needed any more")
            body = part_at(parcel.body, index)
            path = self.endpoint.path(f"{parcel.place}/{PARTS}/{index}")
            headers = {CRC_HEADER: f"{crc32(body):08x}"}
            connection.ask(Request("PUT", path, body, headers))

        self.workers.carry(own, parts, send_part)

    def _missing(self, own: Connection, parcel: Parcel) -> list[int]:
        """The parts that the syncer doesn't have."""
        answer = own.ask(Request("GET", self.endpoint.path(f"{parcel.place}/{PARTS}")))
        try:
            arrived = set(json.loads(answer.body)["parts"])
        except (ValueError, KeyError, TypeError) as error:
            raise LinkBrokenError(f"can't read the syncer's list of parts: {error}") from error
        return [index for index in range(num_parts(parcel.body.nbytes)) if index not in arrived]

    # ------------------------------------------------------------ downloads

    def download(
        self,
        own: Connection,
        fragment: int,
        whole: FragmentLayout,
        codec: Codec,
        base: Published | None,
        announced: Announced | None = None,
    ) -> Published:
        """See `Transport`. The syncer always sends its newest version, so `announced` is unused."""
        for _ in range(TRIES - 1):
            try:
                return self._download(own, fragment, whole, codec, base)
            except RefusedError as refused:
                # 412: a newer version was published between two parts of this one.
                if refused.status != 412:
                    raise
        return self._download(own, fragment, whole, codec, base)

    def _download(
        self,
        own: Connection,
        fragment: int,
        whole: FragmentLayout,
        codec: Codec,
        base: Published | None,
    ) -> Published:
        path = self.endpoint.path(FRAGMENT.format(fragment=fragment))
        if base is not None:
            path += f"?base={base.version}"
        # Large enough for both forms: the syncer sends increments only if they are smaller.
        buffer = self._take_buffer(encoded_bytes("fp32", whole.numel))
        try:
            view = memoryview(buffer)
            span = {"Range": f"bytes=0-{PART_BYTES - 1}"}
            first = _ask_again(own, Request("GET", path, headers=span), view)
            update = _update_in(first, view, whole, codec, base)
            self._other_parts(own, path, update, view)
            return apply_update(base, update, codec, whole.numel, whole.num_exact)
        except DigestMismatchError as error:
            raise BadCopyError(str(error)) from error
        finally:
            self._buffers.append(buffer)

    def _other_parts(self, own: Connection, path: str, update: Update, view: memoryview) -> None:
        body = view[: sum(each.nbytes for each in update.body)]

        def fetch_part(connection: Connection, index: int) -> None:
            part = part_at(body, index)
            first = index * PART_BYTES
            span = f"bytes={first}-{first + part.nbytes - 1}"
            headers = {"Range": span, "If-Match": f'"{update.digest}"'}
            _ask_again(connection, Request("GET", path, headers=headers), part)

        self.workers.carry(own, range(1, num_parts(body.nbytes)), fetch_part)

    def _take_buffer(self, num_bytes: int) -> bytearray:
        """Reuse a buffer if it is large enough. Downloads into fresh memory are much slower."""
        try:
            buffer = self._buffers.popleft()
        except IndexError:
            buffer = bytearray()
        return buffer if len(buffer) >= num_bytes else bytearray(num_bytes)


def _update_in(
    first: Answer, view: memoryview, whole: FragmentLayout, codec: Codec, base: Published | None
) -> Update:
    """Describe the download from the headers of its first part. The body is a view of the buffer,
    which the other parts still have to fill. Raises BadCopyError if the size is unexpected.
    """
    headers = first.headers
    total = headers.get("content-range", "").rpartition("/")[2]
    num_bytes = int(total) if total.isdecimal() else first.num_bytes
    version, form = (headers.get(each.lower(), "") for each in (VERSION_HEADER, FORM_HEADER))
    if not version.isdecimal() or form not in ("full", "increments"):
        raise LinkBrokenError(
            f"the answer isn't from an Atoll syncer: it has version {version!r}, form {form!r}"
        )
    size, count = encoded_bytes("fp32", whole.numel), 1
    if form == "increments":
        size = encoded_bytes(codec, whole.numel, whole.num_exact)
        count = -1 if base is None else int(version) - base.version
    if not 0 <= count <= KEPT_INCREMENTS or num_bytes != count * size:
        raise BadCopyError(f"version {version} ({form}) has an unexpected size: {num_bytes} bytes")
    body = tuple(view[index * size : (index + 1) * size] for index in range(count))
    return Update(int(version), headers.get("etag", "").strip('"'), form, body)


def _ask_again(connection: Connection, request: Request, into: memoryview) -> Answer:
    """Send a request, and retry if the connection breaks."""
    for _ in range(TRIES - 1):
        try:
            return connection.ask(request, into)
        except LinkBrokenError:
            continue
    return connection.ask(request, into)
