"""HTTP handlers for fragments: learners upload contributions and version 0, and download versions.

**Uploads** come in parts, followed by a commit. Memory is only allocated once the name and size
have been checked. 202 means that the core has the contribution, or that version 0 is on disk.
Workers do the hashing, decoding and writing.

**Downloads** are sent straight from memory, in slices, and every slice has a deadline. A client can
resume with `Range`, and use `If-Match` to make sure that all bytes come from the same version.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import re
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from weakref import WeakValueDictionary

import msgspec
from aiohttp import web

from atoll.access.passes import Pass
from atoll.blobs import StoreError
from atoll.core import events as ev
from atoll.core.contributions import MISCOUNTED
from atoll.core.ids import Cut, CutId
from atoll.core.reasons import Reason
from atoll.syncer import Refusal, starting
from atoll.syncer.authorize import PASS, check_name, fill, learner_of, read_body
from atoll.syncer.driver import SyncerDriver
from atoll.syncer.open_run import GlobalParameters
from atoll.syncer.upload_memory import UploadBuffer
from atoll.tensors.codecs import decode, is_finite
from atoll.tensors.published import Update
from atoll.tensors.settings import Codec
from atoll.tensors.sizes import encoded_bytes
from atoll.wire.limits import check_limits
from atoll.wire.protocol import (
    COMMIT,
    CONTRIBUTION,
    CRC_HEADER,
    FORM_HEADER,
    FRAGMENT,
    INITIAL,
    PART_BYTES,
    PARTS,
    VERSION_HEADER,
    num_parts,
)

log = logging.getLogger("atoll.syncer")

COMMIT_BYTES = 1 << 16
SLICE_BYTES = 1 << 20
SLICE_S = 60.0
"""A client that takes longer to read a slice is disconnected. It can resume the download."""

_CUT = re.compile(r"([A-Za-z0-9_-]{1,64})\.(0|[1-9][0-9]{0,14})\.([1-9][0-9]{0,14})\Z")
_CRC = re.compile(r"[0-9a-fA-F]{8}\Z")
_RANGE = re.compile(r"bytes=([0-9]{1,15})-([0-9]{0,15})\Z")
_NUMBER = re.compile(r"[0-9]{1,9}\Z")


class CommitBody(msgspec.Struct, frozen=True):
    """What a commit says about the uploaded parts."""

    codec: str
    bytes: int
    sha256: str
    cut: msgspec.Raw = msgspec.Raw(b"null")


@dataclass(frozen=True)
class UploadTarget:
    """What an upload's path refers to. Version 0 counts as cut 0 of the incarnation that sends it.

    `upload` is None if nothing is in memory. `is_done` means that the cut is already merged, or
    version 0 is on disk, so the bytes are no longer needed.
    """

    cut: CutId
    fragment: int
    codec: Codec
    num_bytes: int
    upload: UploadBuffer | None
    is_done: bool


class FragmentHandlers:
    """The handlers for fragments."""

    def __init__(self, driver: SyncerDriver) -> None:
        self._driver = driver
        self._control = driver.context.control
        self._context = driver.context
        self._work = driver.context.workers.work
        self._commits: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._initial_lock = threading.Lock()
        """Held while version 0 of a fragment is written, because the first complete one wins."""

    def routes(self, root: str) -> list[web.RouteDef]:
        routes = [web.get(f"{root}/{FRAGMENT}", self.get_fragment, allow_head=False)]
        for path in (f"{root}/{CONTRIBUTION}", f"{root}/{INITIAL}"):
            routes += [
                web.put(f"{path}/{PARTS}/{{part}}", self.put_part),
                web.get(f"{path}/{PARTS}", self.list_parts),
                web.post(f"{path}/{COMMIT}", self.commit),
            ]
        return routes

    # ------------------------------------------------------------ uploads

    async def put_part(self, request: web.Request) -> web.Response:
        """Receive one part of a contribution or of version 0."""
        target, memory = await self._target_of(request), self._context.memory
        index, size, crc = part_of(request, target.num_bytes)
        if not target.is_done:
            key = (target.cut, target.fragment)
            guest = request[PASS].name if request[PASS].is_guest else ""
            try:
                # Reserve the part first, or open uploads could use up the memory needed for parts.
                with memory.scratch(target.cut.learner, size, guest) as scratch:
                    upload = target.upload or memory.open(key, target.num_bytes, guest)
                    with memory.pinned(upload):
                        await fill(request, scratch, upload.check_wanted)
                        self._driver.count_traffic(learner_of(request), received=size)
                        await self._work(memory.keep, upload, index, scratch, crc)
                        upload.touched_s = time.monotonic()
            except Refusal as refused:
                if refused.code == "memory":
                    await self._control.answer(self._driver.open_run().tell, ev.OutOfMemory())
                raise
        return web.Response(status=204)

    async def list_parts(self, request: web.Request) -> web.Response:
        """Which parts have arrived."""
        target = await self._target_of(request)
        parts = list(range(num_parts(target.num_bytes))) if target.is_done else []
        return web.json_response({"parts": sorted(target.upload.crcs) if target.upload else parts})

    async def commit(self, request: web.Request) -> web.Response:
        """All parts have arrived: check them, then tell the core, or write version 0 to disk."""
        raw = await read_body(request, COMMIT_BYTES)
        try:
            body = msgspec.json.decode(raw, type=CommitBody)
        except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            raise Refusal(422, "malformed", f"not a commit: {error}") from error
        async with self._commits.setdefault(request.path, asyncio.Lock()):
            target = await self._target_of(request)
            upload = target.upload
            if upload is None and not target.is_done:
                raise Refusal(409, "missing", "all parts are missing: send them first")
            if upload is not None and not upload.sealed:
                cut = cut_in(body, target) if target.cut.number else None
                check_commit(body, target, upload)
                if cut is not None:
                    await self._check_tokens(cut, request[PASS])
                await self._work(self._take, upload, body, target, cut, request[PASS])
        return web.Response(status=202)

    async def _check_tokens(self, cut: Cut, pass_: Pass) -> None:
        """Raise Refusal if a cut claims more tokens than its pass allows."""
        if 0 < pass_.tokens * cut.steps < cut.tokens:
            text = (
                f"it claims {cut.tokens / max(1, cut.steps):,.0f} tokens per step, but its invite "
                f"allows {pass_.tokens:,}: make one with a higher limit using "
                "`atoll invite --step-tokens`"
            )
            await self._control.answer(self._driver.blame, cut.id.learner, Reason(MISCOUNTED, text))
            raise Refusal(422, MISCOUNTED, text)

    def _take(
        self,
        upload: UploadBuffer,
        body: CommitBody,
        target: UploadTarget,
        cut: Cut | None,
        pass_: Pass,
    ) -> None:
        """On a worker: check the bytes, then pass the cut to the core, or save version 0."""
        memory = self._context.memory
        with memory.pinned(upload):
            try:
                check_sha(upload, body)
                if cut is None:
                    self._store_initial(upload, target.fragment)
                    memory.drop(upload.key)
                    return
            except Refusal as refused:
                if refused.status == 422:
                    memory.drop(upload.key)
                raise
            whole = self._driver.open_run().parameters.mergers[target.fragment].fragment
            finite = is_finite(target.codec, upload.body, whole.numel, whole.num_exact)
            memory.seal(upload)
            self._control.ask(
                self._driver.arrived, cut, "" if finite else "non_finite", pass_
            ).result()

    def _store_initial(self, upload: UploadBuffer, fragment: int) -> None:
        """Write version 0 of a fragment to disk. The first complete one wins. If the sender dies
        halfway, the next learner sends the remaining fragments.
        """
        parameters, run_log = self._driver.open_run().parameters, self._context.log
        with self._initial_lock:
            run_log.catch_up()
            if parameters.state(fragment) is not None:
                return
            merger = parameters.mergers[fragment]
            try:
                state = merger.initial(decode("fp32", upload.body, merger.fragment.numel))
            except ValueError as error:
                raise Refusal(422, "non_finite", str(error)) from error
            try:
                states = parameters.states() | {fragment: state}
                run_log.wait_for(self._driver.save_initial_now(fragment, states))
            except StoreError as error:
                raise Refusal(507, "disk", str(error), 5) from error

    async def _target_of(self, request: web.Request) -> UploadTarget:
        """The upload that the path names. Raises Refusal if it isn't needed."""
        parameters, codec = self._driver.open_run().parameters, self._context.settings.uplink
        fragment = fragment_of(request, parameters)
        if "cut" in request.match_info:
            cut = cut_of(request)
            check_name(request, cut.learner)
            upload = self._context.memory.find((cut, fragment))
            is_done = upload is None and await self._control.answer(
                self._driver.is_merged, cut, fragment
            )
            if not is_done:
                self._driver.check_invite(cut.learner, request[PASS])
        else:
            codec, is_done = "fp32", parameters.state(fragment) is not None
            life = 0
            if not is_done:
                life, learner = await self._control.answer(self._driver.initialiser)
                check_name(request, learner)
            cut = CutId("(version 0)", life, 0)
            upload = self._context.memory.find((cut, fragment))
        whole = parameters.mergers[fragment].fragment
        num_bytes = encoded_bytes(codec, whole.numel, whole.num_exact)
        return UploadTarget(cut, fragment, codec, num_bytes, upload, is_done)

    # ------------------------------------------------------------ downloads

    async def get_fragment(self, request: web.Request) -> web.StreamResponse:
        """The newest version: the changes since `base`, or all of it."""
        update = _update(request, self._driver.open_run().parameters)
        headers = {
            "ETag": f'"{update.digest}"',
            VERSION_HEADER: str(update.version),
            FORM_HEADER: update.form,
            "Accept-Ranges": "bytes",
            "Content-Type": "application/octet-stream",
            "Cache-Control": "no-store",
        }
        match = request.headers.get("If-Match")
        if match is not None and match.strip() not in ("*", headers["ETag"]):
            text = f"the newest version is now {update.version}: start again"
            raise Refusal(412, "changed", text)
        num_bytes = sum(part.nbytes for part in update.body)
        start, stop, status = _span(request, num_bytes)
        if status == 206:
            headers["Content-Range"] = f"bytes {start}-{stop - 1}/{num_bytes}"
        response = web.StreamResponse(status=status, headers=headers)
        response.content_length = stop - start
        await response.prepare(request)
        for piece in _slices(update.body, start, stop):
            try:
                async with asyncio.timeout(SLICE_S):
                    await response.write(piece)
            except TimeoutError:
                log.info("%s stopped reading a download: disconnected", request.remote)
                if request.transport is not None:
                    request.transport.abort()
                return response
            self._driver.count_traffic(learner_of(request), sent=piece.nbytes)
        await response.write_eof()
        return response


def _update(request: web.Request, parameters: GlobalParameters) -> Update:
    fragment = fragment_of(request, parameters)
    base = request.query.get("base")
    if base is not None and not _NUMBER.match(base):
        raise Refusal(422, "malformed", f"base {base[:40]!r} is not a version")
    try:
        update = parameters.update_from(fragment, None if base is None else int(base))
    except ValueError as error:
        raise Refusal(409, "unknown_base", str(error)) from error
    if update is None:
        raise starting(f"version 0 of fragment {fragment} isn't saved yet")
    return update


def _span(request: web.Request, num_bytes: int) -> tuple[int, int, int]:
    """The start offset, end offset and HTTP status. Range is ignored if its form is unsupported, or
    if there is nothing to send because the client is up to date.
    """
    match = _RANGE.match(request.headers.get("Range", ""))
    if match is None or num_bytes == 0:
        return 0, num_bytes, 200
    start = int(match[1])
    stop = min(num_bytes, int(match[2]) + 1) if match[2] else num_bytes
    if start >= stop:
        raise Refusal(416, "range", f"byte {start} doesn't exist: there are {num_bytes}")
    return start, stop, 206


def _slices(body: Sequence[memoryview], start: int, stop: int) -> Iterator[memoryview]:
    """Yield bytes `start` to `stop` of the concatenated parts, in slices."""
    at = 0
    for part in body:
        first, last = max(start - at, 0), min(stop - at, part.nbytes)
        for begin in range(first, last, SLICE_BYTES):
            yield part[begin : min(begin + SLICE_BYTES, last)]
        at += part.nbytes


def cut_of(request: web.Request) -> CutId:
    """The cut that the path names."""
    match = _CUT.match(request.match_info["cut"])
    if match is None:
        raise Refusal(404, "unknown_path", "a cut is named learner.incarnation.number")
    return CutId(match[1], int(match[2]), int(match[3]))


def fragment_of(request: web.Request, parameters: GlobalParameters) -> int:
    """The fragment that the path names."""
    text = request.match_info["fragment"]
    if not _NUMBER.match(text):
        raise Refusal(404, "unknown_path", f"fragment {text[:40]!r} is not a number")
    if int(text) >= len(parameters.mergers):
        raise Refusal(404, "unknown_path", f"there is no fragment {int(text)}")
    return int(text)


def part_of(request: web.Request, num_bytes: int) -> tuple[int, int, int]:
    """Index, size and crc32 of a part, checked before its body is read."""
    text = request.match_info["part"]
    total = num_parts(num_bytes)
    if not _NUMBER.match(text) or int(text) >= total:
        raise Refusal(404, "unknown_path", f"part {text[:40]!r}: there are {total}")
    index = int(text)
    size, length = min(PART_BYTES, num_bytes - index * PART_BYTES), request.content_length
    if length is None:
        raise Refusal(411, "length", "the Content-Length header is missing")
    if length != size:
        raise Refusal(413, "size", f"part {index} needs {size} bytes, not {length}")
    crc = request.headers.get(CRC_HEADER, "")
    if not _CRC.match(crc):
        raise Refusal(422, "checksum", f"{CRC_HEADER} needs 8 hex digits")
    return index, size, int(crc, 16)


def cut_in(body: CommitBody, target: UploadTarget) -> Cut:
    """The cut in a commit. It has to match the one in the path."""
    try:
        cut = msgspec.json.decode(body.cut, type=Cut)
        check_limits(cut)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise Refusal(422, "malformed", f"not the fields of a cut: {error}") from error
    if (cut.id, cut.fragment) != (target.cut, target.fragment):
        text = f"the path is for {target.cut}/{target.fragment}, the body {cut.id}/{cut.fragment}"
        raise Refusal(422, "malformed", text)
    return cut


def check_commit(body: CommitBody, target: UploadTarget, upload: UploadBuffer) -> None:
    """Raise Refusal unless the commit matches this upload, and all parts have arrived."""
    if body.codec != target.codec:
        text = f"the codec has to be {target.codec}, not {body.codec[:20]!r}"
        raise Refusal(422, "malformed", text)
    if body.bytes != target.num_bytes:
        raise Refusal(413, "size", f"it must be {target.num_bytes} bytes, not {body.bytes}")
    missing = [index for index in range(num_parts(target.num_bytes)) if index not in upload.crcs]
    if missing:
        shown = ", ".join(str(each) for each in missing[:20])
        raise Refusal(409, "missing", f"{len(missing)} parts are missing: {shown}")


def check_sha(upload: UploadBuffer, body: CommitBody) -> None:
    """Raise Refusal if the upload's SHA-256 is wrong. Call it on a worker."""
    found = hashlib.sha256(upload.body).hexdigest()
    if found != body.sha256:
        text = f"its sha256 is {found[:12]}, not {body.sha256[:12]}: send it again"
        raise Refusal(422, "checksum", text)
