"""The endpoint that completes an upload of tensors: the *commit*.

An upload is one fragment of a pseudo-gradient, or of version 0 (the initial weights). It travels as
*tiles*, chunks of a few MB, from a learner to the mergers or a bucket. The bytes never pass through
here, and `tile_gate.py` authorizes the requests for single tiles.

After the last tile, the learner sends a commit with the tiles' digests. The mergers check what has
arrived, and the response lists any missing tiles. An empty response means that the *core* (the
syncer's state machine) has the pseudo-gradient, or that version 0 is in the run's durable *log*.

Each upload has a memory reservation, `Reserved`. What a commit does depends on its state:

    state       how to tell             a commit                          next state
    receiving   none of the below       starts `_check`                   checking
    checking    `reserved.checking`     waits for the same check          sealed, or receiving
    sealed      `reserved.sealed`       succeeds at once                  done, or rejected
    done        `target.is_done`        succeeds at once
    rejected    `uploads.fate` is set   is refused by `targets.resolve`

A pseudo-gradient is *sealed* while it waits for its merge. In the last two states, its reservation
has been dropped, and its *fate* says why: merged, or the reason for the rejection. Version 0 waits
for no merge, so its reservation is dropped right after the check (`_commit_initial`).

Everything here runs on the control thread, except for `_log_initial`.
"""

from __future__ import annotations

import asyncio
import threading
import time
from dataclasses import dataclass

import msgspec

from atoll.common.protocol.constants import (
    COMMIT,
    INITIAL,
    PSEUDO_GRADIENT,
    Commit,
    Committed,
    upload_name,
)
from atoll.common.protocol.letters import folder_of
from atoll.common.protocol.limits import check_limits
from atoll.common.protocol.passes import Pass
from atoll.common.store.log.chain import Chain, Stored
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import PseudoGradient
from atoll.core.reasons import Reason
from atoll.core.troubles import MISCOUNTED
from atoll.syncer import Refusal, unavailable_error
from atoll.syncer.api.commands import Call, Command, Result
from atoll.syncer.api.reception import Reception
from atoll.syncer.api.transfer_targets import TransferTargets, UploadTarget, rejection_error
from atoll.syncer.merger import MergerFailed, MergerLost
from atoll.syncer.merger.orders import Checked
from atoll.syncer.uploads import Reserved
from atoll.tensors.settings import codec_of
from atoll.tensors.tiles import bytes_of
from atoll.threads import log_crash, start_task

COMMIT_BYTES = 1 << 16
"""The size limit for a commit, apart from its digests."""
DIGEST_BYTES = 40
"""How much each tile adds to that limit."""
READING_S = 10.0
"""How long a commit waits for the mergers to read a bucket. After that, the learner asks again."""


@dataclass(frozen=True, slots=True)
class _CommitRequest:
    """A commit that has been parsed and authorized."""

    target: UploadTarget
    """Which upload it completes."""
    digests: tuple[str, ...]
    """The digest of each tile, according to the sender."""
    pseudo_gradient: PseudoGradient | None
    """The sender's description of the pseudo-gradient, without values. None for version 0."""
    pass_: Pass
    """The sender's credential."""


class CommitHandler:
    """Handles commits. Its methods raise Refusal. `pass_` is always the sender's credential."""

    def __init__(self, reception: Reception) -> None:
        self._reception = reception
        """Knows the learners' invites, and counts their traffic."""
        self._driver = reception.driver
        """Has the run with its core, the reservations of uploads, and the mergers."""
        self._context = reception.driver.context
        """The syncer's settings, run log, thread pools, and notes about learners."""
        self._control = self._context.control
        """The event loop on which the core runs. `answer` queues a call, and awaits its result."""
        self._targets = TransferTargets(reception)
        """Finds the upload that a path names, and checks that the sender may write to it."""
        self._initial_lock = threading.Lock()
        """Held while version 0 of a fragment is logged, because the first complete one wins."""

    def commands(self, root: str) -> list[Command]:
        """The endpoints, below the run's path `root`."""

        async def commit(call: Call) -> Result:
            committed = await self.commit(call)
            return Result(body=msgspec.json.encode(committed))

        paths = (f"{root}/{upload}/{COMMIT}" for upload in (PSEUDO_GRADIENT, INITIAL))
        return [Command("POST", path, commit) for path in paths]

    async def commit(self, call: Call) -> Committed:
        """Complete an upload after the learner has sent all its tiles.

        The learner repeats this call if the result lists missing tiles, or says that the mergers
        are still reading them. The path has no `id` for version 0.
        """
        request = await self._read_request(call)
        if request is None:
            return Committed()
        reserved = self._targets.reserve(request.target, request.pass_)
        # The check is a task of its own, so that a repeated commit waits for the same check.
        if reserved.checking is None:
            if reserved.sealed:
                return Committed()
            checking = self._check(reserved, request)
            reserved.checking = start_task(checking, on_crash=_log_unless_refusal)
        done, _ = await asyncio.wait([reserved.checking], timeout=READING_S)
        return done.pop().result() if done else Committed(is_reading=True)

    async def _read_request(self, call: Call) -> _CommitRequest | None:
        """Parse and validate a commit. None if its upload is done already."""
        pass_ = call.pass_
        fragment = call.match["fragment"]  # `match` has the variable parts of the URL's path
        num_tiles = len(self._targets.tiles_of(self._targets.parse_fragment(fragment)))
        raw = await call.body(COMMIT_BYTES + DIGEST_BYTES * num_tiles)
        try:
            body = msgspec.json.decode(raw, type=Commit)
        except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            raise Refusal(422, "malformed", f"not a commit: {error}") from error
        target = self._targets.resolve(pass_, call.learner, call.match.get("id"), fragment)
        if target.is_done:
            return None
        if len(body.tiles) != num_tiles:
            raise Refusal(422, "malformed", f"it has {num_tiles} tiles, not {len(body.tiles)}")
        pseudo_gradient = None if target.is_initial else _pseudo_gradient_in(body, target)
        if pseudo_gradient is not None:
            self._check_tokens(pseudo_gradient, pass_)
        return _CommitRequest(target, body.tiles, pseudo_gradient, pass_)

    def _check_tokens(self, pseudo_gradient: PseudoGradient, pass_: Pass) -> None:
        """Raise Refusal if a pseudo-gradient claims more tokens than its pass allows."""
        max_step_tokens = pass_.tokens  # 0 means that there is no limit
        allowed_tokens = max_step_tokens * pseudo_gradient.steps
        if 0 < allowed_tokens < pseudo_gradient.tokens:
            step_tokens = pseudo_gradient.tokens / max(1, pseudo_gradient.steps)
            text = (
                f"it claims {step_tokens:,.0f} tokens per step, but its invite "
                f"allows {max_step_tokens:,}: make one with a higher limit using "
                "`atoll invite --step-tokens`"
            )
            self._context.notes.blame(pseudo_gradient.id.learner, Reason(MISCOUNTED, text))
            raise Refusal(422, MISCOUNTED, text)

    async def _check(self, reserved: Reserved, request: _CommitRequest) -> Committed:
        """Have the mergers check an upload. Then pass the pseudo-gradient to the core, or log
        version 0.
        """
        pseudo_gradient, pass_ = request.pseudo_gradient, request.pass_
        uploads = self._driver.uploads
        mergers = self._driver.mergers
        in_bucket = self._context.in_bucket  # then the mergers first have to read the tiles
        files = _bucket_files(request) if in_bucket else ()
        try:
            checking = self._context.workers.checks.submit(
                mergers.check, reserved.id_in_mergers, request.digests, files
            )
            checked = await asyncio.wrap_future(checking)
            if uploads.find(reserved.key) is not reserved:  # it was dropped during the check
                fate = uploads.fate(reserved.key) or Reason("stale")
                raise Refusal(409, fate.code, fate.sentence or "this upload was dropped")
            if checked.missing:
                return Committed(checked.missing)
            if in_bucket:
                self._count_bucket_upload(reserved, request.target, checked)
            if pseudo_gradient is None:  # version 0
                await self._commit_initial(reserved, checked)
            else:
                reserved.sealed = True
                await self._control.answer(self._hand_to_core, pseudo_gradient, checked, pass_)
            return Committed()
        except MergerFailed as error:
            if pseudo_gradient is None:  # version 0 can't be repaired tile by tile, so start over
                uploads.drop(reserved.key)
            raise Refusal(507, "disk", str(error), retry_s=5) from error
        except MergerLost as error:
            raise unavailable_error(f"the syncer is starting again: {error}") from error
        finally:
            reserved.checking = None
            reserved.touched_s = time.monotonic()  # so that it isn't dropped as idle

    def _count_bucket_upload(
        self, reserved: Reserved, target: UploadTarget, checked: Checked
    ) -> None:
        """Count the traffic of an upload through the bucket, for which no merger saw requests."""
        if target.is_initial:
            num_bytes = checked.saved.num_bytes
        else:  # the size follows from the codec; a fragment of only buffers reports none
            tiles = self._targets.tiles_of(target.fragment)
            sizes = [bytes_of(tiles, codec) for codec in checked.codecs]
            num_bytes = max(sizes, default=reserved.num_bytes)
        self._reception.count_traffic(target.learner, received=num_bytes)

    def _hand_to_core(self, pseudo_gradient: PseudoGradient, checked: Checked, pass_: Pass) -> None:
        """Hand a complete pseudo-gradient to the core. Raises Refusal if it isn't needed."""
        defect = "" if checked.is_finite else "non_finite"
        default_codec = self._context.settings.uplink
        claimed_codec = codec_of(pseudo_gradient.coding, default_codec)
        if any(codec != claimed_codec for codec in checked.codecs):
            # It must use the codec it claims: fewer bits are judged more leniently.
            defect = "malformed"
        self._reception.update_guest_status(pseudo_gradient.id.learner, pass_)
        # The core answers `Refuse` if it doesn't take the upload, and `Discard` if it won't be
        # merged. The driver has already dropped a discarded one.
        # A duplicate counts as a success: the learner may have missed our first response.
        for effect in self._driver.open_run().tell(ev.UploadArrived(pseudo_gradient, defect)):
            if isinstance(effect, fx.Refuse) and effect.reason.code != "duplicate":
                stale = Reason("stale", effect.reason.sentence)
                self._driver.uploads.drop((pseudo_gradient.id, pseudo_gradient.fragment), stale)
                raise rejection_error(stale)
            if isinstance(effect, fx.Discard) and effect.id == pseudo_gradient.id:
                raise rejection_error(effect.reason)

    async def _commit_initial(self, reserved: Reserved, checked: Checked) -> None:
        """Log a complete upload of version 0, whose tiles are in the store already, and drop its
        reservation. That also deletes its files, unless it is `sealed`: only the first valid upload
        of a fragment ends up so.
        """
        upload = reserved.id_in_mergers
        try:
            if not checked.is_finite:
                text = "the initial weights have infinite or NaN values: check the model"
                raise Refusal(422, "non_finite", text)
            num_mergers = len(self._driver.mergers.mergers)
            stored = checked.saved.stored(name=upload.into, num_mergers=num_mergers)
            reserved.sealed = True  # even if the wait below fails, the log may get this entry
            is_first = await self._context.workers.work(self._log_initial, upload.fragment, stored)
            reserved.sealed = is_first
        finally:
            self._driver.uploads.drop(reserved.key)

    def _log_initial(self, fragment: int, stored: Stored) -> bool:
        """On a worker thread: log `stored`, the list of files of a fragment's version 0. Returns
        False if the fragment already has a version.
        """
        run_log = self._context.log
        with self._initial_lock:
            run_log.catch_up()  # an earlier version 0 may still be on its way to the disk
            chains = self._driver.open_run().parameters.chains  # each fragment's files
            if fragment in chains:
                return False
            chains = chains | {fragment: Chain(stored)}
            run_log.wait_for(self._driver.log_initial_now(chains, fragment))
            return True


def _bucket_files(request: _CommitRequest) -> tuple[str, ...]:
    """The names under which the sender has put an upload's tiles into the bucket."""
    folder, target = folder_of(request.pass_), request.target
    tiles = range(len(request.digests))
    return tuple(upload_name(folder, target.learner, target.path, tile) for tile in tiles)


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
