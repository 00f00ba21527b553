"""Authorizes and tracks uploads and downloads of tensors. The bytes themselves never pass through
here.

A fragment travels as *tiles*, chunks of a few MB, between a learner and the mergers or a bucket. A
merger asks `TransferDesk.admit` about each request, which checks the client's *pass* (the access
credential in its invite).

**An upload** is a pseudo-gradient, or version 0 (the initial weights), of one fragment. The learner
sends all tiles, and then a *commit* with their digests. `admit` checks each tile's name and size.
`commit` has the mergers check what has arrived, and lists any missing tiles. An empty response
means that the core has the pseudo-gradient, or that version 0 is in the log.

**A download** begins with `chain`, which lists the files that make up the newest version. `admit`
only allows downloads of files that are in the log.

Everything here runs on the control thread, except for the methods of `GateCalls`.
"""

from __future__ import annotations

import asyncio
import re
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from atoll.common.protocol.constants import (
    COMMIT,
    FRAGMENT,
    INITIAL,
    LEARNER_HEADER,
    PROTOCOL_HEADER,
    PSEUDO_GRADIENT,
    ROOT,
    Commit,
    Committed,
    upload_name,
)
from atoll.common.protocol.letters import folder_of
from atoll.common.protocol.limits import check_limits
from atoll.common.protocol.passes import Pass, Role, Secret
from atoll.common.store.log.chain import ALL, FOLDED, ROUNDED, Chain, Stored
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.core.method.roster import Member
from atoll.core.reasons import LIFE_OVER, Reason
from atoll.core.troubles import MISCOUNTED
from atoll.syncer import Refusal, unavailable_error
from atoll.syncer.allowance import CHEAP_S, COSTLY_S
from atoll.syncer.api.accept import Connections
from atoll.syncer.api.commands import Call, Command, PassChecks, Result, pass_in
from atoll.syncer.api.reception import Reception
from atoll.syncer.merger import MergerFailed, MergerLost
from atoll.syncer.merger.orders import (
    Checked,
    Denied,
    Permit,
    Receive,
    SendFile,
    SendFolded,
    TileRequest,
)
from atoll.syncer.uploads import MERGED, Reserved
from atoll.tensors.settings import Codec, codec_of, uplink_codecs
from atoll.tensors.tiles import Tile, bytes_of, file_bytes
from atoll.threads import log_crash, start_task

COMMIT_BYTES = 1 << 16
DIGEST_BYTES = 40
"""The size limit for a commit is `COMMIT_BYTES`, plus this for each tile."""
READING_S = 10.0
"""How long a commit waits for the mergers to read a bucket. After that, the learner asks again."""

STATUS_OF_CODE = {"closed": 410, "counted": 410, "non_finite": 422}
"""The HTTP status for a rejected pseudo-gradient, by the reason's code. The default is 409."""

_COMPUTED: dict[str, Codec] = {FOLDED: "fp32", ROUNDED: "bf16"}
"""The kinds of files that a merger computes when it is asked for them."""
_PSEUDO_GRADIENT = re.compile(r"([A-Za-z0-9_-]{1,64})\.(0|[1-9][0-9]{0,14})\.([1-9][0-9]{0,14})\Z")
_NUMBER = re.compile(r"[0-9]{1,9}\Z")
_TILES = re.compile(rf"{ROOT}/(?P<run>[^/]+)/(?P<rest>.+)\Z")
_UPLOAD = re.compile(r"(?:pseudo-gradients/([^/]+)|initial)/([^/]+)/([^/]+)\Z")
_FILE = re.compile(r"(f/([0-9]{2,9})/[0-9-]+\.[a-z]+)\.(spare|folded|rounded|)([0-9]{1,9})\Z")


@dataclass(frozen=True)
class UploadTarget:
    """What an upload's path refers to: one fragment of a pseudo-gradient or of version 0.

    Version 0 gets a made-up `id` with the number 0. `is_done` means that the pseudo-gradient is
    already merged, or version 0 is on disk, so the bytes are no longer needed.
    """

    id: PseudoGradientId
    fragment: int
    learner: str
    is_done: bool

    @property
    def is_initial(self) -> bool:
        """Whether this is version 0, rather than a pseudo-gradient."""
        return self.id.number == 0

    @property
    def path(self) -> str:
        """The upload's path, relative to the run's root."""
        template = INITIAL if self.is_initial else PSEUDO_GRADIENT
        return template.format(id=self.id, fragment=self.fragment)


class TransferDesk:
    """Handles all requests from learners and mergers about tiles. Its methods raise Refusal."""

    def __init__(self, reception: Reception, secret: Secret, connections: Connections) -> None:
        driver = reception.driver
        self._reception, self._driver = reception, driver
        self._secret, self._connections = secret, connections
        self._context, self._control = driver.context, driver.context.control
        self._checks = PassChecks(driver.context)
        self._initial_lock = threading.Lock()
        """Held while version 0 of a fragment is logged, because the first complete one wins."""

    def commands(self, root: str) -> list[Command]:
        """The endpoints that the syncer serves itself: `chain` and `commit`. Mergers serve the
        tiles.
        """

        async def commit(call: Call) -> Result:
            committed = await self.commit(call)
            return Result(body=msgspec.json.encode(committed))

        paths = (f"{root}/{upload}/{COMMIT}" for upload in (PSEUDO_GRADIENT, INITIAL))
        commits = (Command("POST", path, commit) for path in paths)
        return [Command("GET", f"{root}/{FRAGMENT}", self.chain), *commits]

    # ------------------------------------------------------------ commits

    async def commit(self, call: Call) -> Committed:
        """Complete an upload after the learner has sent all its tiles.

        The learner repeats this call if the result lists missing tiles, or says that the mergers
        are still reading them. The path has no `id` for version 0.
        """
        pass_, fragment = call.pass_, call.match["fragment"]
        num_tiles = len(self._tiles(self._fragment(fragment)))
        raw = await call.body(COMMIT_BYTES + DIGEST_BYTES * num_tiles)
        try:
            body = msgspec.json.decode(raw, type=Commit)
        except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            raise Refusal(422, "malformed", f"not a commit: {error}") from error
        target = self._target(pass_, call.learner, call.match.get("id"), fragment)
        if target.is_done:
            return Committed()
        if len(body.tiles) != num_tiles:
            raise Refusal(422, "malformed", f"it has {num_tiles} tiles, not {len(body.tiles)}")
        pseudo_gradient = None if target.is_initial else _pseudo_gradient_in(body, target)
        if pseudo_gradient is not None:
            self._check_tokens(pseudo_gradient, pass_)
        reserved = self._reserve(target, pass_)
        if reserved.checking is None:
            if reserved.sealed:
                return Committed()
            checking = self._check(reserved, target, body.tiles, pseudo_gradient, pass_)
            reserved.checking = start_task(checking, on_crash=_log_unless_refusal)
        done, _ = await asyncio.wait([reserved.checking], timeout=READING_S)
        return done.pop().result() if done else Committed(is_reading=True)

    def _check_tokens(self, pseudo_gradient: PseudoGradient, pass_: Pass) -> None:
        """Raise Refusal if a pseudo-gradient claims more tokens than its pass allows."""
        allowed_tokens = pass_.tokens * pseudo_gradient.steps  # 0 means that there is no limit
        if 0 < allowed_tokens < pseudo_gradient.tokens:
            step_tokens = pseudo_gradient.tokens / max(1, pseudo_gradient.steps)
            text = (
                f"it claims {step_tokens:,.0f} tokens per step, but its invite "
                f"allows {pass_.tokens:,}: make one with a higher limit using "
                "`atoll invite --step-tokens`"
            )
            self._context.notes.blame(pseudo_gradient.id.learner, Reason(MISCOUNTED, text))
            raise Refusal(422, MISCOUNTED, text)

    async def _check(
        self,
        reserved: Reserved,
        target: UploadTarget,
        digests: tuple[str, ...],
        pseudo_gradient: PseudoGradient | None,
        pass_: Pass,
    ) -> Committed:
        """Have the mergers check an upload. Then pass the pseudo-gradient to the core, or log
        version 0.
        """
        context, uploads, mergers = self._context, self._driver.uploads, self._driver.mergers
        files: tuple[str, ...] = ()
        if context.in_bucket:
            folder, tiles = folder_of(pass_), range(len(digests))
            files = tuple(upload_name(folder, target.learner, target.path, tile) for tile in tiles)
        try:
            checking = context.workers.checks.submit(mergers.check, reserved.upload, digests, files)
            checked = await asyncio.wrap_future(checking)
            if uploads.find(reserved.key) is not reserved:
                fate = uploads.fate(reserved.key) or Reason("stale")
                raise Refusal(409, fate.code, fate.sentence or "this upload was dropped")
            if checked.missing:
                return Committed(checked.missing)
            if context.in_bucket:  # no merger has seen a request, and counted its bytes
                sizes = [bytes_of(self._tiles(target.fragment), codec) for codec in checked.codecs]
                num_bytes = max(sizes, default=reserved.num_bytes) + checked.saved.num_bytes
                self._reception.count_traffic(target.learner, received=num_bytes)
            if pseudo_gradient is None:
                await self._commit_initial(reserved, checked)
            else:
                reserved.sealed = True
                await self._control.answer(self._hand_to_core, pseudo_gradient, checked, pass_)
            return Committed()
        except MergerFailed as error:
            if pseudo_gradient is None:
                uploads.drop(reserved.key)
            raise Refusal(507, "disk", str(error), retry_s=5) from error
        except MergerLost as error:
            raise unavailable_error(f"the syncer is starting again: {error}") from error
        finally:
            reserved.checking, reserved.touched_s = None, time.monotonic()

    def _hand_to_core(self, pseudo_gradient: PseudoGradient, checked: Checked, pass_: Pass) -> None:
        """Hand a complete pseudo-gradient to the core. Raises Refusal if it isn't needed."""
        defect = "" if checked.is_finite else "non_finite"
        if checked.codecs - {codec_of(pseudo_gradient.coding, self._context.settings.uplink)}:
            # It must use the codec it claims: fewer bits are judged more leniently.
            defect = "malformed"
        self._reception.note_pass(pseudo_gradient.id.learner, pass_)
        for effect in self._driver.open_run().tell(ev.UploadArrived(pseudo_gradient, defect)):
            if isinstance(effect, fx.Refuse) and effect.reason.code != "duplicate":
                stale = Reason("stale", effect.reason.sentence)
                self._driver.uploads.drop((pseudo_gradient.id, pseudo_gradient.fragment), stale)
                raise _rejection(stale)
            if isinstance(effect, fx.Discard) and effect.id == pseudo_gradient.id:
                raise _rejection(effect.reason)

    async def _commit_initial(self, reserved: Reserved, checked: Checked) -> None:
        """Log a complete upload of version 0. If another upload was logged first, or this one is
        invalid, it doesn't end up `sealed`, and dropping it deletes its files.
        """
        upload = reserved.upload
        try:
            if not checked.is_finite:
                text = "the initial weights have infinite or NaN values: check the model"
                raise Refusal(422, "non_finite", text)
            stored = checked.saved.stored(upload.into, len(self._driver.mergers.mergers))
            reserved.sealed = True  # even if the wait below fails, the log may get this entry
            is_first = await self._context.workers.work(self._log_initial, upload.fragment, stored)
            reserved.sealed = is_first
        finally:
            self._driver.uploads.drop(reserved.key)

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
        self, pass_: Pass, claimed: str, id_text: str | None, fragment_text: str
    ) -> UploadTarget:
        """Resolve an upload's path. Raises Refusal if the upload can never be used. For version 0,
        `id_text` is None, and the sender is the learner that the request claims to be from
        (`claimed`).
        """
        fragment = self._fragment(fragment_text)
        if id_text is None:
            return self._initial_target(pass_, claimed, fragment)
        return self._pseudo_gradient_target(pass_, id_text, fragment)

    def _initial_target(self, pass_: Pass, claimed: str, fragment: int) -> UploadTarget:
        """The target for an upload of a fragment's initial weights (version 0)."""
        if fragment in self._driver.open_run().parameters.chains:
            return UploadTarget(PseudoGradientId("", 0, 0), fragment, "", is_done=True)
        if pass_.allows(Role.OPERATOR) and not claimed:  # it continues an earlier run's model
            id = PseudoGradientId("(version 0 from the operator)", 0, 0)
            return UploadTarget(id, fragment, "", is_done=False)
        initialiser = self._initialiser(claimed)
        learner = initialiser.name
        _check_name(pass_, learner)
        self._reception.check_invite(learner, pass_)
        id = PseudoGradientId(f"(version 0 from {learner})", initialiser.incarnation, 0)
        return UploadTarget(id, fragment, learner, is_done=False)

    def _pseudo_gradient_target(self, pass_: Pass, id_text: str, fragment: int) -> UploadTarget:
        """The target for an upload of the pseudo-gradient whose ID is `id_text`."""
        driver = self._driver
        match = _PSEUDO_GRADIENT.match(id_text)
        if match is None:
            raise Refusal(
                404, "unknown_path", "a pseudo-gradient is named learner.incarnation.number"
            )
        id = PseudoGradientId(match[1], int(match[2]), int(match[3]))
        _check_name(pass_, id.learner)
        is_done = driver.uploads.find((id, fragment)) is None and self._is_merged(id, fragment)
        if not is_done:
            self._reception.check_invite(id.learner, pass_)
        return UploadTarget(id, fragment, id.learner, is_done)

    def _initialiser(self, claimed: str) -> Member:
        """The learner that is sending version 0: `claimed`, or the learner that the core chose if
        the request names none. Raises Refusal unless the core asked that learner for the initial
        weights.
        """
        state = self._driver.open_run().state
        member = state.roster.present(claimed or state.initialiser)
        if member is None or not state.is_asked_for_initial(member):
            raise Refusal(409, "not_initialiser", "it wasn't asked for the initial weights")
        return member

    def _is_merged(self, id: PseudoGradientId, number: int) -> bool:
        """For a pseudo-gradient that isn't in memory: True if it was merged, False if it should be
        uploaded.

        Raises Refusal if it can never be merged, which avoids a wasted upload. Only the
        pseudo-gradient's ID is known at this point. The core does the full check when the
        pseudo-gradient arrives (`core/method/admission.py`).
        """
        fate = self._driver.uploads.fate((id, number))
        if fate == MERGED:
            return True
        if fate is not None:
            raise _rejection(fate)
        state = self._driver.open_run().state
        fragment, member = state.fragments[number], state.roster.members.get(id.learner)
        if fragment.has_merged(id):
            last_merged = fragment.marks[id.learner]
            if last_merged.number == id.number:
                return True
            raise _rejection(
                Reason("counted", f"version {last_merged.version} has a newer pseudo-gradient")
            )
        if member is None or member.incarnation != id.incarnation:
            raise _rejection(Reason(LIFE_OVER, f"{id} is from before {id.learner} rejoined"))
        if fragment.final:
            raise _rejection(Reason("closed", f"fragment {number} has had its last merge"))
        return False

    def _reserve(self, target: UploadTarget, pass_: Pass) -> Reserved:
        """Return the upload's memory reservation, making one if this is its first request."""
        uploads, key = self._driver.uploads, (target.id, target.fragment)
        reserved = uploads.find(key)
        if reserved is not None:
            return reserved
        if target.is_initial:
            return uploads.open(key, 0, into=self._context.log.new_name(target.fragment, 0, ALL))
        num_bytes = bytes_of(self._tiles(target.fragment), self._context.settings.uplink)
        try:
            return uploads.open(key, num_bytes, pass_.name if pass_.is_guest else "")
        except Refusal as refused:
            # The core only frees memory for trusted learners.
            if refused.code == "memory" and not pass_.is_guest:
                self._control.ask(self._driver.open_run().tell, ev.OutOfMemory())
            raise

    def _fragment(self, text: str) -> int:
        return _number("fragment", text, self._driver.open_run().parameters.layout.num_fragments)

    def _tiles(self, fragment: int) -> tuple[Tile, ...]:
        return self._driver.open_run().parameters.layout.tiles[fragment]

    # ------------------------------------------------------------ versions

    async def chain(self, call: Call) -> Result:
        """List the files of a fragment's newest version, for a reader that has version `?base=`."""
        fragment, base = call.match["fragment"], call.query.get("base", "-1")
        if base != "-1" and not _NUMBER.match(base):
            raise Refusal(422, "malformed", f"base {base[:40]!r} is not a version")
        chain = self._chain(self._fragment(fragment))
        if int(base) > chain.version:
            text = f"version {base} was never published; the newest is {chain.version}"
            raise Refusal(409, "unknown_base", f"{text}: drop the base and ask for a full copy")
        return Result(body=msgspec.json.encode(chain.for_reader(int(base))))

    def _chain(self, fragment: int) -> Chain:
        chain = self._driver.open_run().parameters.chains.get(fragment)
        if chain is None:
            raise unavailable_error(f"version 0 of fragment {fragment} isn't saved yet")
        return chain

    # ------------------------------------------------------------ for the mergers, from any thread

    def admit(self, request: TileRequest) -> Future[Permit]:
        """Decide whether a merger may serve a request for a tile. See `GateCalls`."""
        return asyncio.run_coroutine_threadsafe(self._admit(request), self._control.loop)

    def done(self, learner: str, upload: int, received: int, sent: int) -> None:
        """Record the traffic of a request that a merger has finished. See `GateCalls`."""
        self._reception.count_traffic(learner, received, sent)
        if upload:
            with suppress(RuntimeError):  # the loop is closed
                self._control.loop.call_soon_threadsafe(self._driver.uploads.tile_is_over, upload)

    async def _admit(self, request: TileRequest) -> Permit:
        """Apply the checks that every request gets (`commands.py`), and then the checks for
        tiles.
        """
        context, headers = self._context, request.headers
        has_pass, guest, max_connections = False, "", 0
        action: Denied | Receive | SendFile | SendFolded
        try:
            pass_ = pass_in(headers.get("authorization", ""), self._secret)
            learner = headers.get(LEARNER_HEADER.lower(), "")
            allowance = self._checks.allowance(pass_)
            if allowance is not None:
                guest, max_connections = pass_.name, allowance.max_connections
            is_computed = any(f".{kind}" in request.path for kind in _COMPUTED)
            is_costly = is_computed or self._connections.is_new(request.connection)
            await self._checks.check_pass(pass_, learner, None, COSTLY_S if is_costly else CHEAP_S)
            # Do this only after the checks, or a guest whose requests are refused could make any
            # number of TLS handshakes.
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
        """Parse a tile request's path, and return what the merger should do."""
        path = re.sub(r"\A/[^/]+", "", request.path)  # without the lane
        protocol = request.headers.get(PROTOCOL_HEADER.lower())
        self._checks.check_request(pass_, request.method, path, {}, protocol)
        tiles = _TILES.match(path)
        if tiles and tiles["run"] == self._context.settings.name:
            upload, file = _UPLOAD.match(tiles["rest"]), _FILE.match(tiles["rest"])
            if request.method == "PUT" and upload:
                id_text, fragment, tile = upload.groups()
                target = self._target(pass_, learner, id_text, fragment)
                return self._receive(request, pass_, target, tile)
            if request.method == "GET" and file:
                return self._send(*file.groups())
        raise Refusal(
            404, "unknown_path", f"there is no {request.method[:9]} {request.path[:99]!r}"
        )

    def _receive(
        self, request: TileRequest, pass_: Pass, target: UploadTarget, text: str
    ) -> Receive:
        """Check the upload of one tile, whose number is in `text`, and reserve memory for it."""
        tiles = self._tiles(target.fragment)
        tile = tiles[_number("tile", text, len(tiles))]
        if tile.owner(len(self._driver.mergers.mergers)) != request.merger:
            raise Refusal(421, "lane", f"tile {tile.number} has to be sent in its own lane")
        length = request.headers.get("content-length")
        sizes = [tile.file_bytes(codec) for codec in uplink_codecs(self._context.settings.uplink)]
        if target.is_initial:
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
        """Check a download: the file has to belong to the fragment's current or previous chain."""
        fragment = self._fragment(fragment_text)
        newest = self._chain(fragment)
        before_fold = self._driver.open_run().parameters.before_fold.get(fragment, newest)
        for chain in (newest, before_fold):
            known = chain.needed if kind in _COMPUTED else (chain.full, *chain.increments)
            stored = next((stored for stored in reversed(known) if stored.name == name), None)
            if stored is None:
                continue
            if kind not in _COMPUTED:
                return SendFile(f"{name}.{kind}{number}")
            tile = _number("tile", number, len(stored.tiles))
            return SendFolded(fragment, tile, chain.until(stored.version).needed, _COMPUTED[kind])
        raise Refusal(410, "gone", f"the newest version is now {newest.version}: start again")


def _rejection(reason: Reason) -> Refusal:
    """The refusal for a pseudo-gradient that won't be merged."""
    return Refusal(STATUS_OF_CODE.get(reason.code, 409), reason.code, reason.sentence)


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


def _pseudo_gradient_in(body: Commit, target: UploadTarget) -> PseudoGradient:
    """Parse the pseudo-gradient's description in a commit, and check that it matches the path."""
    try:
        pseudo_gradient = msgspec.json.decode(body.pseudo_gradient, type=PseudoGradient)
        check_limits(pseudo_gradient)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise Refusal(422, "malformed", f"not the fields of a pseudo-gradient: {error}") from error
    if (pseudo_gradient.id, pseudo_gradient.fragment) != (target.id, target.fragment):
        text = f"the path is for {target.id}/{target.fragment}, "
        text += f"the body {pseudo_gradient.id}/{pseudo_gradient.fragment}"
        raise Refusal(422, "malformed", text)
    return pseudo_gradient


def _log_unless_refusal(error: Exception) -> None:
    """Log a crash of a check. A Refusal isn't a crash: the learner gets it in response to a
    commit.
    """
    if not isinstance(error, Refusal):
        log_crash(error)
