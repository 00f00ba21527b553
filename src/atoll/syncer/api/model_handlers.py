"""The API endpoints through which learners get the run's layout and files, or send theirs.

The *layout* says how the model is split into fragments. The first trusted learner's layout and
model files (config, tokenizer) become the run's, and later learners' are compared with them. A
guest (an untrusted learner) never defines the model: it has to wait for a trusted site.

Both can be large, so they are parsed on a worker thread, and only a few at a time.

A download of weights also begins here: `get_chain` lists the files of a fragment's newest version.
The learner then fetches these files from the mergers or the bucket.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable

import msgspec

from atoll.common.protocol import WireError
from atoll.common.protocol.constants import FRAGMENT, LAYOUT, LAYOUT_BYTES, MODEL_FILES
from atoll.common.protocol.model_files import MODEL_FILES_BYTES
from atoll.common.protocol.passes import ANYBODY
from atoll.common.store import StoreError
from atoll.core.reasons import Reason
from atoll.core.troubles import ANOTHER_MODEL
from atoll.syncer import Refusal
from atoll.syncer.api.commands import Call, Command, Result
from atoll.syncer.api.reception import Reception
from atoll.syncer.api.transfer_targets import NUMBER, TransferTargets
from atoll.syncer.capacity import layout_refusal
from atoll.syncer.model_files import SavedFiles
from atoll.tensors import FragmentPiece, Layout, TensorSpec, first_difference

LARGE_BODIES = 4
"""How many layouts or model files may arrive at once. Each may be 64 MB, and more when parsed.
Guests only get half of these slots, or they could keep the first site from sending its files.
"""
FREE_CPU_S = 0.5
PENALTY = 10
"""If a large body takes more than `FREE_CPU_S` of CPU time, its sender has to wait `PENALTY` times
the excess before it may send another: 2 s of CPU time cost it 15 s.
"""
SIZE_SLACK_BYTES = 1 << 16
"""Keeps a body from counting as much larger than the run's when both are small."""


class _LayoutBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A layout in JSON. Decoding checks the types; `Layout` checks the rest."""

    strategy: str
    tensors: list[TensorSpec]
    fragments: list[list[FragmentPiece]]
    frozen: dict[str, str]
    tile_numel: int


class _LargeBodyLimits:
    """Limits how many large bodies (layouts, model files) are processed at once, and how often.
    A sender is identified by the request's path and a name.
    """

    def __init__(self) -> None:
        self._next_allowed_s: dict[tuple[str, str], float] = {}
        """When each sender may send its next body; infinite while it is sending one."""

    def acquire(self, sender: tuple[str, str], is_guest: bool) -> None:
        """Take a slot. Raises Refusal if none is free, or if the sender has to wait."""
        now_s = time.monotonic()
        self._next_allowed_s = {
            other: at_s for other, at_s in self._next_allowed_s.items() if at_s > now_s
        }
        num_arriving = [*self._next_allowed_s.values()].count(math.inf)
        num_slots = LARGE_BODIES // 2 if is_guest else LARGE_BODIES
        if sender in self._next_allowed_s or num_arriving >= num_slots:
            raise Refusal(503, "busy", "too many large uploads at once: try again", retry_s=1)
        self._next_allowed_s[sender] = math.inf

    def release(self, sender: tuple[str, str], cpu_s: float) -> None:
        """Free the sender's slot, after its body took `cpu_s` to process."""
        self._next_allowed_s[sender] = time.monotonic() + PENALTY * max(0.0, cpu_s - FREE_CPU_S)


class ModelHandlers:
    """The handlers of these endpoints. `files` are the run's saved model files."""

    def __init__(self, reception: Reception, files: SavedFiles) -> None:
        self._driver = reception.driver
        """Its `run` is None until the first layout has been saved."""
        self._context = reception.driver.context
        self._on_worker = self._context.workers.work
        """Runs a blocking function on a worker thread."""
        self._on_control_thread = self._context.control.answer
        """Runs a function on the thread that makes the syncer's decisions."""
        self._files = files
        self._targets = TransferTargets(reception)
        self._layout_lock = threading.Lock()
        """Makes sure that only one of several concurrent layouts becomes the run's."""
        self._large_bodies = _LargeBodyLimits()

    def commands(self, root: str) -> list[Command]:
        """The endpoints, below the run's path `root`."""
        return [
            Command("GET", f"{root}/{LAYOUT}", self.get_layout),
            Command("PUT", f"{root}/{LAYOUT}", self.put_layout),
            Command("GET", f"{root}/{MODEL_FILES}", self.get_model_files),
            Command("PUT", f"{root}/{MODEL_FILES}", self.put_model_files),
            Command("GET", f"{root}/{FRAGMENT}", self.get_chain),
        ]

    # ------------------------------------------------------------ layout

    async def get_layout(self, _: Call) -> Result:
        """The run's layout; 404 until a learner has sent it."""
        run = self._driver.run
        if run is None:
            raise Refusal(404, "no_layout", "no site has sent the layout yet: PUT it")
        return Result(body=run.parameters.layout_json)

    async def put_layout(self, call: Call) -> Result:
        """Receive a learner's layout. Responds with 201 if it becomes the run's layout, 200 if it
        matches the run's, and 409 if it doesn't.
        """
        run = self._driver.run
        if run is None and call.pass_.is_guest:
            text = "a guest can only join after a trusted site, which supplies the model"
            raise Refusal(503, "guest_first", text, retry_s=1)
        if run is not None and _is_much_larger(call, run.parameters.layout_json):
            # Reading it could take a minute.
            text = "its model has far more tensors than the run's"
            await self._report_mismatch(call, text)
            raise Refusal(409, "layout", text)
        is_new = await self._process_large_body(call, LAYOUT_BYTES, self._save_or_compare_layout)
        return Result(201 if is_new else 200)

    def _save_or_compare_layout(self, raw: bytes) -> bool:
        """On a worker: save a layout, or compare it with the run's. Returns whether it is new."""
        layout = _parse_layout(raw)
        with self._layout_lock:
            log = self._context.log
            if self._driver.run is None:
                log.catch_up()  # an earlier request's layout may still be on its way to the disk
            run = self._driver.run
            if run is not None:
                runs_layout = run.parameters.layout
                difference = first_difference(
                    layout.comparable_to(runs_layout), runs_layout, ("its model", "the run")
                )
                if difference is not None:
                    raise Refusal(409, "layout", f"its model doesn't match the run: {difference}")
                return False
            why_refused = layout_refusal(self._context.settings, layout)
            if why_refused:
                raise Refusal(409, "layout", why_refused)
            log.wait_for(self._driver.lay_out_now(layout))
            return True

    # ------------------------------------------------------------ the model's files

    async def get_model_files(self, _: Call) -> Result:
        """Return the files that are exported next to the weights, such as the config and
        tokenizer.
        """
        saved = await self._on_worker(self._files.read)
        return Result(body=saved.body)

    async def put_model_files(self, call: Call) -> Result:
        """Receive a learner's model files. Responds with 201 if they were saved, 200 if the run
        already has files, and 409 if they conflict with the saved files.
        """
        if call.pass_.is_guest:
            # A guest's files are never saved, only compared with the run's. Skip that if they are
            # much larger, since 64 MB stalls the syncer for seconds.
            saved = await self._on_worker(self._files.read)
            has_no_files = saved.conventions is None
            if has_no_files or _is_much_larger(call, saved.body):
                return Result(200)
        try:
            is_new = await self._process_large_body(call, MODEL_FILES_BYTES, self._files.save)
        except WireError as error:
            raise Refusal(422, error.code, error.sentence) from error
        except StoreError as error:
            raise Refusal(
                507, "disk", f"can't save the model's files: {error}", retry_s=5
            ) from error
        return Result(201 if is_new else 200)

    # ------------------------------------------------------------ versions

    async def get_chain(self, call: Call) -> Result:
        """List the files of a fragment's newest version, for a reader that has version `?base=`.
        A base of -1 means that it has none.
        """
        fragment, base = call.match["fragment"], call.query.get("base", "-1")
        if base != "-1" and not NUMBER.match(base):
            raise Refusal(422, "malformed", f"base {base[:40]!r} is not a version")
        chain = self._targets.newest_files(self._targets.parse_fragment(fragment))
        if int(base) > chain.version:
            text = f"version {base} was never published; the newest is {chain.version}"
            raise Refusal(409, "unknown_base", f"{text}: drop the base and ask for a full copy")
        return Result(body=msgspec.json.encode(chain.for_reader(int(base))))

    # ------------------------------------------------------------ large bodies

    async def _process_large_body(
        self, call: Call, limit_bytes: int, process: Callable[[bytes], bool]
    ) -> bool:
        """Read a layout or model files, and return the result of calling `process` on it on a
        worker.

        Each sender may only send one such body at a time, and has to pause after one that was slow
        to process. If `process` finds that the learner's model doesn't match the run, the status
        shows that.
        """
        pass_ = call.pass_
        # All holders of a named invite count as one sender, since they can claim any learner name.
        # An invite for `ANYBODY` is the one exception: its holders are told apart by that claim.
        sender = (call.path, call.learner if pass_.name == ANYBODY else pass_.name)
        self._large_bodies.acquire(sender, pass_.is_guest)
        cpu_s = 0.0

        def process_and_time(raw: bytes) -> bool:
            nonlocal cpu_s
            began_s = time.thread_time()  # CPU time only: waiting isn't the sender's fault
            try:
                return process(raw)
            finally:
                cpu_s = time.thread_time() - began_s

        try:
            return await self._on_worker(process_and_time, await call.body(limit_bytes))
        except Refusal as refused:
            if refused.status == 409:
                await self._report_mismatch(call, refused.sentence)
            raise
        finally:
            self._large_bodies.release(sender, cpu_s)

    async def _report_mismatch(self, call: Call, why: str) -> None:
        """Show in the status that the caller's model doesn't match the run's."""
        if call.pass_.admits(call.learner):  # or a caller could get another learner blamed
            reason = Reason(ANOTHER_MODEL, why)
            await self._on_control_thread(self._context.notes.blame, call.learner, reason)


def _is_much_larger(call: Call, runs_body: bytes) -> bool:
    """Whether a request declares a body of over twice the size of the run's own."""
    return (call.num_bytes or 0) > 2 * len(runs_body) + SIZE_SLACK_BYTES


def _parse_layout(raw: bytes) -> Layout:
    """Parse a layout. The first decoding only checks the JSON's types."""
    try:
        msgspec.json.decode(raw, type=_LayoutBody)
        return Layout.from_dict(msgspec.json.decode(raw))
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise Refusal(422, "malformed", f"not a layout: {error}") from error
