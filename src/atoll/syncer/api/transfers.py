"""The syncer's part in transfers. It decides, and the bytes go to the mergers or through a bucket.

**An upload** is a set of tiles, followed by a commit. `admit` lets each tile into a merger, once
its name and size have been checked. `commit` has the mergers check what they have. When its answer
is empty, the core has the contribution, or version 0 is in the log.

**A download** begins with `chain`, which says which files make up the newest version. `admit` only
lets out files that are in the log.

Everything here runs on the control thread, except for the methods of `GateCalls`.
"""

from __future__ import annotations

import asyncio
import re
import threading
import time
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec

from atoll.core import events as ev
from atoll.core.ids import Cut, CutId
from atoll.core.reasons import Reason
from atoll.core.syncer.contributions import MISCOUNTED
from atoll.merger import MergerFailed, MergerLost
from atoll.merger.orders import Denied, Permit, Receive, SendFile, SendFolded, TileRequest
from atoll.protocol import WireError
from atoll.protocol.constants import (
    COMMIT,
    CONTRIBUTION,
    FRAGMENT,
    INITIAL,
    LEARNER_HEADER,
    PROTOCOL_HEADER,
    ROOT,
    Commit,
    Committed,
    check_protocol,
    upload_name,
)
from atoll.protocol.letters import folder_of
from atoll.protocol.limits import check_limits
from atoll.protocol.passes import Pass, Role, Secret, presented
from atoll.store.log.chain import ALL, FOLDED, ROUNDED, Chain, Stored
from atoll.syncer import Refusal, starting
from atoll.syncer.allowance import CHEAP_S, COSTLY_S
from atoll.syncer.api.accept import Connections
from atoll.syncer.api.commands import Call, Command, PassChecks, Result
from atoll.syncer.driver import SyncerDriver
from atoll.syncer.uploads import Reserved
from atoll.tensors.settings import Codec, codec_of, uplink_codecs
from atoll.tensors.tiles import Tile, bytes_of, file_bytes
from atoll.threads import log_crash, start_task

COMMIT_BYTES = 1 << 16
DIGEST_BYTES = 40
"""The size limit for a commit is `COMMIT_BYTES`, plus this for each tile."""
READING_S = 10.0
"""How long a commit waits for the mergers to read a bucket. After that, the learner asks again."""

_COMPUTED: dict[str, Codec] = {FOLDED: "fp32", ROUNDED: "bf16"}
"""The kinds of files that a merger computes when it is asked for them."""
_CUT = re.compile(r"([A-Za-z0-9_-]{1,64})\.(0|[1-9][0-9]{0,14})\.([1-9][0-9]{0,14})\Z")
_NUMBER = re.compile(r"[0-9]{1,9}\Z")
_TILES = re.compile(rf"/[^/]+{ROOT}/([^/]+)/(.+)\Z")
_UPLOAD = re.compile(r"(?:contributions/([^/]+)|initial)/([^/]+)/([^/]+)\Z")
_FILE = re.compile(r"(f/([0-9]{2,9})/[0-9-]+\.[a-z]+)\.(spare|folded|rounded|)([0-9]{1,9})\Z")


@dataclass(frozen=True)
class UploadTarget:
    """What an upload's path refers to. Version 0 counts as cut 0 of the incarnation that sends it.

    `is_done` means that the cut is already merged, or version 0 is on disk, so the bytes are no
    longer needed.
    """

    cut: CutId
    fragment: int
    learner: str
    is_done: bool

    @property
    def place(self) -> str:
        path = CONTRIBUTION if self.cut.number else INITIAL
        return path.format(cut=self.cut, fragment=self.fragment)


class TransferDesk:
    """Answers everything that learners and mergers ask about tiles. Its methods raise Refusal."""

    def __init__(self, driver: SyncerDriver, secret: Secret, connections: Connections) -> None:
        self._driver, self._secret, self._connections = driver, secret, connections
        self._context, self._control = driver.context, driver.context.control
        self._checks = PassChecks(driver.context)
        self._initial_lock = threading.Lock()
        """Held while version 0 of a fragment is logged, because the first complete one wins."""

    def commands(self, root: str) -> list[Command]:
        """The requests that come to the syncer itself."""

        async def chain(call: Call) -> Result:
            found = self.chain(call.match["fragment"], call.query.get("base", "-1"))
            return Result(body=msgspec.json.encode(found))

        async def commit(call: Call) -> Result:
            cut, fragment = call.match.get("cut"), call.match["fragment"]
            num_tiles = len(self._tiles(self._fragment(fragment)))
            raw = await call.body(COMMIT_BYTES + DIGEST_BYTES * num_tiles)
            committed = await self.commit(call.pass_, call.learner, cut, fragment, raw)
            return Result(body=msgspec.json.encode(committed))

        paths = (f"{root}/{each}/{COMMIT}" for each in (CONTRIBUTION, INITIAL))
        commits = (Command("POST", path, commit) for path in paths)
        return [Command("GET", f"{root}/{FRAGMENT}", chain), *commits]

    # ------------------------------------------------------------ commits

    async def commit(
        self, pass_: Pass, learner: str, cut: str | None, fragment: str, raw: bytes
    ) -> Committed:
        """All tiles were sent. `cut` is None for version 0."""
        try:
            body = msgspec.json.decode(raw, type=Commit)
        except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            raise Refusal(422, "malformed", f"not a commit: {error}") from error
        target = self._target(pass_, learner, cut, fragment)
        if target.is_done:
            return Committed()
        if len(body.tiles) != (num_tiles := len(self._tiles(target.fragment))):
            raise Refusal(422, "malformed", f"it has {num_tiles} tiles, not {len(body.tiles)}")
        said = cut_in(body, target) if target.cut.number else None
        if said is not None:
            self._check_tokens(said, pass_)
        reserved = self._reserve(target, pass_)
        if reserved.checking is None:
            if reserved.sealed:
                return Committed()
            checking = self._check(reserved, target, body.tiles, said, pass_)
            reserved.checking = start_task(checking, on_crash=_log_unless_refusal)
        done, _ = await asyncio.wait([reserved.checking], timeout=READING_S)
        return done.pop().result() if done else Committed(is_reading=True)

    def _check_tokens(self, cut: Cut, pass_: Pass) -> None:
        """Raise Refusal if a cut claims more tokens than its pass allows."""
        if 0 < pass_.tokens * cut.steps < cut.tokens:
            text = (
                f"it claims {cut.tokens / max(1, cut.steps):,.0f} tokens per step, but its invite "
                f"allows {pass_.tokens:,}: make one with a higher limit using "
                "`atoll invite --step-tokens`"
            )
            self._driver.blame(cut.id.learner, Reason(MISCOUNTED, text))
            raise Refusal(422, MISCOUNTED, text)

    async def _check(
        self,
        reserved: Reserved,
        target: UploadTarget,
        digests: tuple[str, ...],
        cut: Cut | None,
        pass_: Pass,
    ) -> Committed:
        """Have the mergers check an upload. Then pass the cut to the core, or log version 0."""
        context, uploads, mergers = self._context, self._driver.uploads, self._driver.mergers
        upload, numbers = reserved.upload, range(len(digests) if context.in_bucket else 0)
        which = (folder_of(pass_), target.learner, target.place)
        files = tuple(upload_name(*which, tile) for tile in numbers)
        try:
            found = await context.workers.check(mergers.check, upload, digests, files)
            if uploads.find(reserved.key) is not reserved:
                code, sentence = uploads.fate(reserved.key)
                raise Refusal(409, code or "stale", sentence or "this upload was dropped")
            if found.missing:
                return Committed(found.missing)
            if files:
                tiles = self._tiles(target.fragment)
                sizes = [bytes_of(tiles, codec) for codec in found.codecs]
                num_bytes = max(sizes, default=reserved.num_bytes)
                self._driver.count_traffic(target.learner, num_bytes + found.saved.num_bytes)
            reserved.sealed = found.is_finite or cut is not None
            if cut is not None:
                defect = "" if found.is_finite else "non_finite"
                if found.codecs - {codec_of(cut.coding, context.settings.uplink)}:
                    defect = "malformed"  # work with fewer bits is judged more leniently
                await self._control.answer(self._driver.arrived, cut, defect, pass_)
                return Committed()
            try:
                if not found.is_finite:
                    text = "the initial weights have infinite or NaN values: check the model"
                    raise Refusal(422, "non_finite", text)
                stored = found.saved.stored(upload.into, len(mergers.mergers))
                # If another learner was faster, these files are deleted with the upload.
                reserved.sealed = await context.workers.work(
                    self._log_initial, target.fragment, stored
                )
            finally:
                uploads.drop(reserved.key)
            return Committed()
        except MergerFailed as error:
            if cut is None:
                uploads.drop(reserved.key)
            raise Refusal(507, "disk", str(error), 5) from error
        except MergerLost as error:
            raise starting(f"the syncer is starting again: {error}") from error
        finally:
            reserved.checking, reserved.touched_s = None, time.monotonic()

    def _log_initial(self, fragment: int, stored: Stored) -> bool:
        """On a worker: commit version 0 of a fragment. Returns whether it was the first."""
        run_log = self._context.log
        with self._initial_lock:
            run_log.catch_up()
            chains = self._driver.open_run().parameters.chains
            if fragment in chains:
                return False
            chains = chains | {fragment: Chain(stored)}
            run_log.wait_for(self._driver.log_initial_now(chains, fragment))
            return True

    def _target(
        self, pass_: Pass, claimed: str, cut_text: str | None, fragment_text: str
    ) -> UploadTarget:
        """The upload that a path names, unless it can never be merged. The path of version 0 has no
        learner's name, so for that the `claimed` one is used.
        """
        driver, fragment = self._driver, self._fragment(fragment_text)
        if cut_text is None:
            if fragment in driver.open_run().parameters.chains:
                return UploadTarget(CutId("", 0, 0), fragment, "", is_done=True)
            if pass_.allows(Role.OPERATOR) and not claimed:  # it continues an earlier run's model
                cut = CutId("(version 0 from the operator)", 0, 0)
                return UploadTarget(cut, fragment, "", is_done=False)
            life, learner = driver.initialiser(claimed)
            _check_name(pass_, learner)
            driver.check_invite(learner, pass_)
            cut = CutId(f"(version 0 from {learner})", life, 0)
            return UploadTarget(cut, fragment, learner, is_done=False)
        if (match := _CUT.match(cut_text)) is None:
            raise Refusal(404, "unknown_path", "a cut is named learner.incarnation.number")
        cut = CutId(match[1], int(match[2]), int(match[3]))
        _check_name(pass_, cut.learner)
        is_done = driver.uploads.find((cut, fragment)) is None and driver.is_merged(cut, fragment)
        if not is_done:
            driver.check_invite(cut.learner, pass_)
        return UploadTarget(cut, fragment, cut.learner, is_done)

    def _reserve(self, target: UploadTarget, pass_: Pass) -> Reserved:
        uploads, key = self._driver.uploads, (target.cut, target.fragment)
        if (reserved := uploads.find(key)) is not None:
            return reserved
        if not target.cut.number:
            return uploads.open(key, 0, into=self._context.log.new_name(target.fragment, 0, ALL))
        num_bytes = bytes_of(self._tiles(target.fragment), self._context.settings.uplink)
        try:
            return uploads.open(key, num_bytes, pass_.name if pass_.is_guest else "")
        except Refusal as refused:
            if refused.code == "memory" and not pass_.is_guest:  # nothing makes way for a guest
                self._control.ask(self._driver.open_run().tell, ev.OutOfMemory())
            raise

    def _fragment(self, text: str) -> int:
        return _number("fragment", text, self._driver.open_run().parameters.layout.num_fragments)

    def _tiles(self, fragment: int) -> tuple[Tile, ...]:
        return self._driver.open_run().parameters.layout.tiles[fragment]

    # ------------------------------------------------------------ versions

    def chain(self, fragment: str, base: str) -> Chain:
        """The files of a fragment's newest version, for a reader that has version `base`."""
        if base != "-1" and not _NUMBER.match(base):
            raise Refusal(422, "malformed", f"base {base[:40]!r} is not a version")
        chain = self._chain(self._fragment(fragment))
        if int(base) > chain.version:
            text = f"version {base} was never published; the newest is {chain.version}"
            raise Refusal(409, "unknown_base", f"{text}: drop the base and ask for a full copy")
        return chain.for_reader(int(base))

    def _chain(self, fragment: int) -> Chain:
        if (chain := self._driver.open_run().parameters.chains.get(fragment)) is None:
            raise starting(f"version 0 of fragment {fragment} isn't saved yet")
        return chain

    # ------------------------------------------------------------ for the mergers, from any thread

    def admit(self, request: TileRequest) -> Permit:
        """See `GateCalls`."""
        try:
            return self._start_admit(request).result()
        except CancelledError:
            raise MergerLost("the syncer is stopping") from None

    def done(self, learner: str, upload: int, received: int, sent: int) -> None:
        """See `GateCalls`."""
        self._driver.count_traffic(learner, received, sent)
        if upload:
            with suppress(RuntimeError):  # the loop is closed
                self._control.loop.call_soon_threadsafe(self._driver.uploads.tile_is_over, upload)

    def start_call(self, method: str, arguments: tuple[Any, ...]) -> Future[Any] | None:
        """Start one of `GateCalls`, without waiting for it."""
        start: Callable[..., Any] = self._start_admit if method == "admit" else self.done
        started: Future[Any] | None = start(*arguments)
        return started

    def _start_admit(self, request: TileRequest) -> Future[Permit]:
        return asyncio.run_coroutine_threadsafe(self._admit(request), self._control.loop)

    async def _admit(self, request: TileRequest) -> Permit:
        """The same checks as for other requests (`commands.py`), then those for a tile."""
        context, headers = self._context, request.headers
        has_pass, guest, max_connections = False, "", 0
        action: Denied | Receive | SendFile | SendFolded
        try:
            if (pass_ := presented(headers.get("authorization", ""), self._secret)) is None:
                raise Refusal(401, "unauthorized", "this needs the pass from the run's invite")
            learner = headers.get(LEARNER_HEADER.lower(), "")
            if allowance := self._checks.allowance(pass_):
                guest, max_connections = pass_.name, allowance.max_connections
            is_computed = any(f".{kind}" in request.path for kind in _COMPUTED)
            is_costly = is_computed or self._connections.is_new(request.connection)
            await self._checks.admit(pass_, learner, None, COSTLY_S if is_costly else CHEAP_S)
            # Only now, or a guest whose requests are refused could make any number of handshakes.
            self._connections.admit_handed(request.connection)
            has_pass = True
            action = self._action(request, pass_, learner)
        except Refusal as error:
            context.counts.refuse(error.code)
            action = Denied(error.status, error.code, error.sentence, error.retry_s)
        return Permit(action, has_pass, guest, max_connections)

    def _action(
        self, request: TileRequest, pass_: Pass, learner: str
    ) -> Receive | SendFile | SendFolded:
        try:
            check_protocol(request.headers.get(PROTOCOL_HEADER.lower()))
        except WireError as error:
            raise Refusal(426, error.code, error.sentence) from error
        run, path = match.groups() if (match := _TILES.match(request.path)) else ("", "")
        if run == self._context.settings.run.run:
            if request.method == "PUT" and (match := _UPLOAD.match(path)):
                if not pass_.allows(Role.LEARNER):
                    raise Refusal(403, "role", "this invite only allows watching")
                target = self._target(pass_, learner, match[1], match[2])
                return self._receive(request, pass_, target, match[3])
            if request.method == "GET" and (match := _FILE.match(path)):
                return self._send(*match.groups())
        raise Refusal(
            404, "unknown_path", f"there is no {request.method[:9]} {request.path[:99]!r}"
        )

    def _receive(
        self, request: TileRequest, pass_: Pass, target: UploadTarget, text: str
    ) -> Receive:
        tiles = self._tiles(target.fragment)
        tile = tiles[_number("tile", text, len(tiles))]
        if tile.owner(len(self._driver.mergers.mergers)) != request.merger:
            raise Refusal(421, "lane", f"tile {tile.number} has to be sent in its own lane")
        length = request.headers.get("content-length")
        sizes = [tile.file_bytes(codec) for codec in uplink_codecs(self._context.settings.uplink)]
        if not target.cut.number:
            sizes = [file_bytes(codec, tile.size) for codec in ("fp32", "bf16")]
        if length is None:
            raise Refusal(411, "length", "the Content-Length header is missing")
        if length not in map(str, sizes):
            raise Refusal(
                413, "size", f"tile {tile.number} has {sizes[0]} bytes, not {length[:20]}"
            )
        reserved = None if target.is_done else self._reserve(target, pass_)
        if reserved is None or reserved.sealed:
            return Receive(None, tile.number, int(length))
        reserved.num_arriving += 1
        return Receive(reserved.upload, tile.number, int(length))

    def _send(self, name: str, fragment_text: str, kind: str, number: str) -> SendFile | SendFolded:
        fragment = self._fragment(fragment_text)
        newest = self._chain(fragment)
        before_fold = self._driver.open_run().parameters.before_fold.get(fragment, newest)
        for chain in (newest, before_fold):
            known = chain.needed if kind in _COMPUTED else (chain.full, *chain.increments)
            stored = next((each for each in reversed(known) if each.name == name), None)
            if stored is None:
                continue
            if kind not in _COMPUTED:
                return SendFile(f"{name}.{kind}{number}")
            tile = _number("tile", number, len(stored.tiles))
            return SendFolded(fragment, tile, chain.until(stored.version).needed, _COMPUTED[kind])
        raise Refusal(410, "gone", f"the newest version is now {newest.version}: start again")


def _number(what: str, text: str, count: int) -> int:
    if not _NUMBER.match(text) or int(text) >= count:
        raise Refusal(
            404, "unknown_path", f"there is no {what} {text[:40]!r}, only {count} of them"
        )
    return int(text)


def _check_name(pass_: Pass, learner: str) -> None:
    if not pass_.admits(learner):
        text = f"this invite is for {pass_.name}, so it can't be used by {learner}"
        raise Refusal(403, "name", text)


def cut_in(body: Commit, target: UploadTarget) -> Cut:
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


def _log_unless_refusal(error: Exception) -> None:
    """A refusal is an answer. The learner gets it with its next commit, if it still asks."""
    if not isinstance(error, Refusal):
        log_crash(error)
