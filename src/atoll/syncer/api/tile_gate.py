"""Decides whether a merger may serve a learner's request for a *tile*, a few MB of a fragment.

Learners send and fetch tiles directly from the mergers, so the bytes never pass through here. But a
merger decides nothing. For each request it calls `TileGate.admit`, which checks the client's *pass*
(the access credential in its invite), and returns what to do:

    PUT a tile of an upload     `Receive`      memory for the whole upload is reserved first
    GET a stored file           `SendFile`     only files that the run's log lists
    GET a computed tile         `SendFolded`   the merger adds increments to the full copy
    anything else               `Denied`

A *fragment* is a part of the model. It is stored as a *chain*: a full copy, and an *increment* for
each later merge. Adding these up is called *folding*. Each merger owns a share of the tiles, called
its *lane*. A *guest* is an untrusted learner, whose requests are rate-limited.

`admit` and `done` may be called from any thread. Everything else runs on the control thread, which
makes all of the syncer's decisions.
"""

from __future__ import annotations

import asyncio
import re
from concurrent.futures import Future
from contextlib import suppress

from atoll.common.protocol.constants import LEARNER_HEADER, PROTOCOL_HEADER, ROOT
from atoll.common.protocol.passes import Pass, Secret
from atoll.common.store.log.chain import FOLDED, ROUNDED, Stored
from atoll.syncer import Refusal
from atoll.syncer.allowance import CHEAP_S, COSTLY_S
from atoll.syncer.api.commands import PassChecks, pass_in
from atoll.syncer.api.new_connections import NewConnections
from atoll.syncer.api.reception import Reception
from atoll.syncer.api.transfer_targets import TransferTargets, UploadTarget, parse_index
from atoll.syncer.merger.orders import Denied, Permit, Receive, SendFile, SendFolded, TileRequest
from atoll.tensors.settings import Codec, uplink_codecs
from atoll.tensors.tiles import file_bytes

_COMPUTED: dict[str, Codec] = {FOLDED: "fp32", ROUNDED: "bf16"}
"""The kinds of files that a merger computes when it is asked for them, and their precision."""
_RUN_PATH = re.compile(rf"{ROOT}/(?P<run>[^/]+)/(?P<rest>.+)\Z")
_UPLOAD = re.compile(r"(?:pseudo-gradients/([^/]+)|initial)/([^/]+)/([^/]+)\Z")
"""Captures the pseudo-gradient's ID (None for the initial weights), the fragment, and the tile."""
_FILE = re.compile(r"(f/([0-9]{2,9})/[0-9-]+\.[a-z]+)\.(spare|folded|rounded|)([0-9]{1,9})\Z")
"""Captures a version's name, the fragment in that name, the kind of file, and the file's number.
For example: "f/03/00000017-0002-000031.step", "03", "folded" and "0005".
The kind is empty for a stored tile, "spare" for a parity file, or one of `_COMPUTED`.
"""


class TileGate:
    """Implements `GateCalls`, the calls that a merger's server makes to the syncer."""

    def __init__(self, reception: Reception, secret: Secret, connections: NewConnections) -> None:
        self._reception = reception
        """Counts each learner's traffic."""
        self._secret = secret
        """The run's key, which verifies the signatures of passes."""
        self._new_connections = connections
        """The connections that haven't shown a pass yet. Their number is limited."""
        self._driver = reception.driver
        self._context = reception.driver.context
        self._control = self._context.control
        self._checks = PassChecks(self._context)
        self._targets = TransferTargets(reception)
        """Looks up the fragment or the upload that a path names, and raises Refusal if it can't."""

    def admit(self, request: TileRequest) -> Future[Permit]:
        """Decide whether a merger may serve a request for a tile. Returns without waiting."""
        return asyncio.run_coroutine_threadsafe(self._admit(request), self._control.loop)

    def done(self, learner: str, upload: int, received: int, sent: int) -> None:
        """Record that a merger has finished a request. `received` and `sent` are in bytes, and
        `upload` is the ID from the request's `Receive`.
        """
        self._reception.count_traffic(learner, received, sent)
        if upload:  # 0 if the request wasn't for an upload that we keep
            with suppress(RuntimeError):  # the loop is closed
                self._control.loop.call_soon_threadsafe(self._driver.uploads.end_tile, upload)

    async def _admit(self, request: TileRequest) -> Permit:
        """Apply the checks that every request gets (`commands.py`), then the checks for tiles."""
        headers = request.headers
        # The permit's other fields, filled in as the checks succeed. The merger needs them to limit
        # its connections, even if a later check fails.
        has_pass = False
        guest = ""
        max_connections = 0
        action: Denied | Receive | SendFile | SendFolded
        try:
            pass_ = pass_in(headers.get("authorization", ""), self._secret)
            learner = headers.get(LEARNER_HEADER.lower(), "")
            guest_limits = self._checks.allowance(pass_)
            if guest_limits is not None:
                guest, max_connections = pass_.name, guest_limits.max_connections
            is_computed = any(f".{kind}" in request.path for kind in _COMPUTED)
            # A guest's rate limit is charged more for computing a tile, and for a TLS handshake.
            is_costly = is_computed or self._new_connections.is_new(request.connection)
            price_s = COSTLY_S if is_costly else CHEAP_S
            await self._checks.check_pass(pass_, learner, connection=None, price_s=price_s)
            # Stop counting the connection as new. Do this only after the checks, or a guest whose
            # requests are refused could make any number of TLS handshakes.
            self._new_connections.admit_handed(request.connection)
            has_pass = True
            action = self._action(request, pass_, learner)
        except Refusal as error:
            self._context.counts.refuse(error.code)
            action = Denied(error.status, error.code, error.sentence, error.retry_s)
        return Permit(action, has_pass, guest, max_connections)

    def _action(
        self, request: TileRequest, pass_: Pass, learner: str
    ) -> Receive | SendFile | SendFolded:
        """Parse a tile request's path, and return what the merger should do."""
        path = re.sub(r"\A/[^/]+", "", request.path)  # its first part only chose the merger
        protocol = request.headers.get(PROTOCOL_HEADER.lower())
        self._checks.check_request(pass_, request.method, path, match={}, protocol=protocol)
        in_run = _RUN_PATH.match(path)
        if in_run and in_run["run"] == self._context.settings.name:
            upload, file = _UPLOAD.match(in_run["rest"]), _FILE.match(in_run["rest"])
            if request.method == "PUT" and upload:
                id_text, fragment, tile = upload.groups()
                target = self._targets.resolve(pass_, learner, id_text, fragment)
                return self._receive(request, pass_, target, tile)
            if request.method == "GET" and file:
                name, fragment, kind, number = file.groups()
                return self._send(name, fragment, kind, number)
        raise Refusal(
            404, "unknown_path", f"there is no {request.method[:9]} {request.path[:99]!r}"
        )

    def _receive(
        self, request: TileRequest, pass_: Pass, target: UploadTarget, tile_text: str
    ) -> Receive:
        """Check the upload of one tile, and reserve memory for it."""
        tiles = self._targets.tiles_of(target.fragment)
        tile = tiles[parse_index("tile", tile_text, len(tiles))]
        num_mergers = len(self._driver.mergers.mergers)
        if tile.owner(num_mergers) != request.merger:
            raise Refusal(421, "lane", f"tile {tile.number} has to be sent in its own lane")
        length = request.headers.get("content-length")
        # The body's size must be that of the tile in one of the permitted encodings.
        if target.is_initial:
            sizes = [file_bytes(codec, tile.size) for codec in ("fp32", "bf16")]
        else:
            codecs = uplink_codecs(self._context.settings.uplink)
            sizes = [tile.file_bytes(codec) for codec in codecs]
        if length is None:
            raise Refusal(411, "length", "the Content-Length header is missing")
        if length not in map(str, sizes):
            raise Refusal(
                413, "size", f"tile {tile.number} has {sizes[0]} bytes, not {length[:20]}"
            )
        reserved = None if target.is_done else self._targets.reserve(target, pass_)
        if reserved is None or reserved.sealed:
            # The upload is already merged or saved (done), or complete and waiting for its merge
            # (sealed). The merger discards this repeated tile, and reports success.
            return Receive(upload=None, tile=tile.number, num_bytes=int(length))
        reserved.begin_tile()  # `done` calls the matching `end_tile`
        return Receive(upload=reserved.id_in_mergers, tile=tile.number, num_bytes=int(length))

    def _send(self, name: str, fragment_text: str, kind: str, number: str) -> SendFile | SendFolded:
        """Check a download. The version `name` has to be in the fragment's chain. The chain from
        before the newest full copy is still served, since a download may be halfway through it.
        """
        fragment = self._targets.parse_fragment(fragment_text)
        newest = self._targets.newest_files(fragment)
        previous = self._driver.open_run().parameters.before_fold.get(fragment, newest)
        for chain in (newest, previous):
            if kind in _COMPUTED:
                # A chain also keeps some increments from before its full copy. Those versions can't
                # be computed, and `needed` leaves them out.
                stored = _find_version(name, chain.needed)
                if stored is not None:
                    tile = parse_index("tile", number, len(stored.tiles))
                    files_to_add = chain.until(stored.version).needed
                    return SendFolded(fragment, tile, files_to_add, codec=_COMPUTED[kind])
            elif _find_version(name, (chain.full, *chain.increments)) is not None:
                return SendFile(f"{name}.{kind}{number}")
        raise Refusal(410, "gone", f"the newest version is now {newest.version}: start again")


def _find_version(name: str, versions: tuple[Stored, ...]) -> Stored | None:
    return next((stored for stored in reversed(versions) if stored.name == name), None)
