"""The API endpoints that don't transfer tensors: status, settings, layout, and operator's commands.

The *layout* says how the model is split into fragments. The first trusted learner's layout and
model files (config, tokenizer) become the run's, and later learners' are compared with them. A
guest (an untrusted learner) never defines the model: it has to wait for a trusted site.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future

import msgspec
from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from atoll.common.observe.dashboard import document as dashboard_document
from atoll.common.observe.dashboard.history import History
from atoll.common.observe.metrics import StatusCollector
from atoll.common.observe.status import Status
from atoll.common.protocol import WireError
from atoll.common.protocol.constants import (
    DONE,
    EVALUATION,
    FINAL_LOSS,
    GIVEN_UP,
    HISTORY,
    LAYOUT,
    LAYOUT_BYTES,
    MODEL_FILES,
    RETIRE,
    REVOKE,
    SETTINGS,
    SITES,
    STATUS,
    STOP,
)
from atoll.common.protocol.limits import LARGEST
from atoll.common.protocol.model_files import MODEL_FILES_BYTES
from atoll.common.protocol.passes import ANYBODY, Role, Secret, checksum_key
from atoll.common.store import StoreError
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import is_name
from atoll.core.reasons import Reason
from atoll.core.troubles import ANOTHER_MODEL
from atoll.syncer import Refusal
from atoll.syncer.api.authorize import DASHBOARD, HEALTH
from atoll.syncer.api.commands import Call, Command, Result
from atoll.syncer.api.reception import Reception
from atoll.syncer.model_files import SavedFiles
from atoll.syncer.recovery import layout_refusal
from atoll.syncer.status import StatusBoard
from atoll.tensors import Layout, Piece, TensorSpec, first_difference

NEWEST_EVENTS = 50
POLL_S = 0.1
LARGE_BODIES = 4
"""How many layouts or model files may arrive at once. Each may be 64 MB, and more when parsed.
Guests only get half of these slots, or they could keep the first site from sending its files.
"""
FREE_CPU_S, PENALTY = 0.5, 10
"""If a large body takes more than `FREE_CPU_S` of CPU time, its sender has to wait `PENALTY` times
the excess before it may send another.
"""
SMALL_BYTES = 1 << 16
NUM_POLLS = 100
"""A request for the history polls this many times for updates before giving up."""


class _LayoutBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A layout in JSON. Decoding checks the types; `Layout` checks the rest."""

    strategy: str
    tensors: list[TensorSpec]
    fragments: list[list[Piece]]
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


class Handlers:
    """The handlers of all endpoints except the transfers of tensors (`transfers.py`)."""

    def __init__(
        self, reception: Reception, board: StatusBoard, history: History, secret: Secret
    ) -> None:
        driver = reception.driver
        self._driver = driver
        self._reception = reception
        self._board = board
        self._checksum_key = checksum_key(secret)
        self._history = history
        self._context = driver.context
        self._on_worker = driver.context.workers.work
        self._control = driver.context.control
        self._files = SavedFiles(driver.context.log.blobs)
        self._layout_lock = threading.Lock()
        self._collecting: Future[Status] | None = None
        """The latest collection of the status, which may still be under way."""
        self._large_bodies = _LargeBodyLimits()

    def routes(self) -> list[web.RouteDef]:
        """The endpoints that are only served over HTTP, for browsers and monitoring."""
        return [
            web.get(HEALTH, self.health),
            web.get("/metrics", self.metrics),
            web.get(DASHBOARD, self.dashboard),
        ]

    def commands(self, root: str) -> list[Command]:
        """The endpoints that are served both over HTTP and through a bucket (`mailbox.py`)."""
        return [
            Command("GET", STATUS, self.status),
            Command("GET", HISTORY, self.history),
            Command("GET", f"{root}/{SETTINGS}", self.settings),
            Command("GET", f"{root}/{LAYOUT}", self.get_layout),
            Command("PUT", f"{root}/{LAYOUT}", self.put_layout),
            Command("GET", f"{root}/{MODEL_FILES}", self.get_model_files),
            Command("PUT", f"{root}/{MODEL_FILES}", self.put_model_files),
            Command("POST", f"{root}/{STOP}", self.stop),
            Command("POST", f"{root}/{SITES}", self.sites),
            Command("POST", f"{root}/{RETIRE}", self.retire),
            Command("POST", f"{root}/{REVOKE}", self.revoke),
            Command("POST", f"{root}/{EVALUATION}", self.evaluation),
            Command("PUT", f"{root}/{FINAL_LOSS}", self.expect_final_loss),
            Command("POST", f"{root}/{FINAL_LOSS}", self.final_loss),
            Command("POST", f"{root}/{DONE}", self.done),
            Command("POST", f"{root}/{GIVEN_UP}", self.given_up),
        ]

    async def health(self, _: web.Request) -> web.Response:
        """Respond with 200 if the control thread is responsive."""
        await self._control.answer(lambda: None)
        response = web.json_response({"ok": True})
        response.force_close()  # no pass is needed here, so don't keep the connection open
        return response

    async def status(self, _: Call) -> Result:
        """The run's status as JSON."""
        plain = await self._status() | {"events": self._history.past.events[-NEWEST_EVENTS:]}
        return Result(body=msgspec.json.encode(plain))

    async def _status(self) -> Status:
        """Collect the status. Concurrent requests share one result, so they don't delay
        decisions.
        """
        if self._collecting is None or self._collecting.done():
            self._collecting = self._control.ask(self._board.status)
        return await asyncio.shield(asyncio.wrap_future(self._collecting))

    async def dashboard(self, _: web.Request) -> web.Response:
        """The dashboard's HTML. It fetches its data from `history`."""
        document = dashboard_document()
        response = web.Response(text=document.html, content_type="text/html")
        response.headers["Content-Security-Policy"] = document.policy
        response.headers["X-Content-Type-Options"] = "nosniff"
        response.headers["Referrer-Policy"] = "no-referrer"
        response.headers["Cache-Control"] = "no-cache"
        response.force_close()  # same reason as in `health`
        return response

    async def history(self, call: Call) -> Result:
        """The history since `?after=`. If there is nothing new, this waits up to ten seconds."""
        after = _number(call, "after")
        for _ in range(NUM_POLLS):
            if self._history.past.at > after:
                break
            await asyncio.sleep(POLL_S)
        body = msgspec.json.encode(self._history.since(after))
        return Result(body=body)

    async def metrics(self, _: web.Request) -> web.Response:
        """The status for Prometheus."""
        body = await self._on_worker(generate_latest, StatusCollector(await self._status()))
        return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE_LATEST})

    async def settings(self, call: Call) -> Result:
        """The settings that learners need."""
        run = self._driver.run  # None until a site has sent the layout
        layout = run.parameters.fingerprint if run else ""
        settings = run.parameters.settings if run else self._context.settings
        plain = settings.for_learners(self._context.log.epoch, layout)
        if run and run.state.workload.sites and not run.state.workload.length.step_size:
            # None of the run's first sites reported its samples per step, so the run counts steps,
            # whatever their batch size.
            plain["divide_batch"] = False
        plain["is_guest"] = call.pass_.is_guest
        if call.pass_.allows(Role.TRUSTED):
            plain["checksum_key"] = self._checksum_key
        plain["conventions"] = (await self._on_worker(self._files.read)).conventions
        return Result(body=msgspec.json.encode(plain))

    async def stop(self, _: Call) -> Result:
        """End the run now: the sites stop, and send their last work."""
        if self._driver.run is None:
            text = "no site has joined yet, so there is nothing to end"
            raise Refusal(409, "not_begun", f"{text}: stop the syncer with Ctrl-C")
        await self._control.answer(self._driver.stop_run, "stopped by the operator")
        return Result(202)

    async def sites(self, call: Call) -> Result:
        """Record the sites that `atoll up` is starting, listed in the body. Resumes a suspended
        run.
        """
        try:
            listed = msgspec.json.decode(await call.body(SMALL_BYTES), type=ev.SitesListed)
        except msgspec.DecodeError as error:
            raise Refusal(400, "malformed", f"can't read the list of sites: {error}") from error
        if not all(map(is_name, listed.sites)):
            raise Refusal(400, "malformed", "the list of sites has an invalid name")
        await self._control.answer(self._driver.list_sites, listed)
        return Result(202)

    async def retire(self, call: Call) -> Result:
        """Stop expecting the site `?learner=` to come back. That is durable once the status no
        longer lists it.
        """
        asked = ev.RetireAsked(call.query.get("learner", ""))
        for effect in await self._control.answer(self._driver.open_run().tell, asked):
            if isinstance(effect, fx.Refuse):
                raise Refusal(409, effect.reason.code, effect.reason.sentence)
        return Result(202)

    async def revoke(self, call: Call) -> Result:
        """Remove the learner `?name=`. Revoke passes issued up to now, or `?issued=` if later."""
        name = call.query.get("name", "")
        issued_ms = _whole_number(call, "issued")
        saved = await self._control.answer(self._reception.revoke, name, issued_ms)
        try:
            await self._on_worker(self._context.log.wait_for, saved)
        except Refusal as why:
            text = (
                f"{name} is locked out, but the revocation isn't saved yet, so a restart would "
                "undo it"
            )
            raise Refusal(409, "disk", f"{text}: {why.sentence}") from None
        return Result(202)

    async def evaluation(self, call: Call) -> Result:
        """Record the held-out `?loss=` of the merged model, for the dashboard."""
        loss = _number(call, "loss")
        if call.pass_.is_guest:
            text = "a guest can't report a held-out loss: use run.invite"
            raise Refusal(403, "role", text)
        self._history.held_out = loss
        return Result(202)

    async def expect_final_loss(self, call: Call) -> Result:
        """Record that `?site=` may evaluate the final model, so that the syncer waits before
        exiting.
        """
        self._history.expect(_trusted_site(call))
        return Result(202)

    async def final_loss(self, call: Call) -> Result:
        """Record that `?site=` has finished, and its `?loss=` on the final model if it has one."""
        loss = _number(call, "loss") if "loss" in call.query else None
        self._history.finish(_trusted_site(call), loss)
        return Result(202)

    async def done(self, call: Call) -> Result:
        """Record that the training loop of `?site=` has ended after `?steps=`. That may end the
        run.
        """
        name = _trusted_site(call)
        steps = _whole_number(call, "steps")
        self._history.finish(name, None)
        finished = ev.Finished(name, steps)
        for effect in await self._control.answer(self._driver.open_run().tell, finished):
            if isinstance(effect, fx.Refuse):
                raise Refusal(503, effect.reason.code, effect.reason.sentence, retry_s=1)
        return Result(202)

    async def given_up(self, call: Call) -> Result:
        """Record that `?site=` has failed for good. The run ends if the other sites have
        finished.
        """
        name = _trusted_site(call)
        self._history.finish(name, None)
        await self._control.answer(self._driver.open_run().tell, ev.GaveUp(name))
        return Result(202)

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
        num_bytes = call.num_bytes or 0
        if run is None and call.pass_.is_guest:
            text = "a guest can only join after a trusted site, which brings the model"
            raise Refusal(503, "guest_first", text, retry_s=1)
        if run is not None and num_bytes > 2 * len(run.parameters.layout_json) + SMALL_BYTES:
            # Reading it could take a minute.
            text = "its model has far more tensors than the run's"
            await self._blame(call, text)
            raise Refusal(409, "layout", text)
        is_new = await self._process_large_body(call, LAYOUT_BYTES, self._save_or_compare_layout)
        return Result(201 if is_new else 200)

    def _save_or_compare_layout(self, raw: bytes) -> bool:
        """On a worker: save a layout, or compare it with the run's. Returns whether it is new."""
        layout = _layout_in(raw)
        with self._layout_lock:
            log = self._context.log
            if self._driver.run is None:
                log.catch_up()  # an earlier request's layout may still be on its way to the disk
            run = self._driver.run
            if run is not None:
                ours = run.parameters.layout
                difference = first_difference(
                    layout.comparable_to(ours), ours, ("its model", "the run")
                )
                if difference is not None:
                    raise Refusal(409, "layout", f"its model doesn't match the run: {difference}")
                return False
            wrong = layout_refusal(self._context.settings, layout)
            if wrong:
                raise Refusal(409, "layout", wrong)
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
            is_much_larger = (call.num_bytes or 0) > 2 * len(saved.body) + SMALL_BYTES
            has_no_files = saved.conventions is None
            if has_no_files or is_much_larger:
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
        sender = (call.path, call.learner if pass_.name == ANYBODY else pass_.name)
        self._large_bodies.acquire(sender, pass_.is_guest)
        took_s = 0.0

        def process_and_time(raw: bytes) -> bool:
            nonlocal took_s
            began_s = time.thread_time()  # CPU time only: waiting isn't the sender's fault
            try:
                return process(raw)
            finally:
                took_s = time.thread_time() - began_s

        try:
            return await self._on_worker(process_and_time, await call.body(limit_bytes))
        except Refusal as refused:
            if refused.status == 409:
                await self._blame(call, refused.sentence)
            raise
        finally:
            self._large_bodies.release(sender, took_s)

    async def _blame(self, call: Call, why: str) -> None:
        """Show in the status that the caller's model doesn't match the run's."""
        if call.pass_.admits(call.learner):
            reason = Reason(ANOTHER_MODEL, why)
            await self._control.answer(self._context.notes.blame, call.learner, reason)


def _trusted_site(call: Call) -> str:
    """Return the name in `?site=`. Raises Refusal unless the caller is that site, and no guest."""
    name = call.query.get("site", "")
    if call.pass_.is_guest or not is_name(name) or not call.pass_.admits(name):
        raise Refusal(403, "role", "only a trusted site can report how it has finished")
    return name


def _number(call: Call, name: str) -> float:
    """Parse a query parameter as a finite number; 0 if it is missing."""
    try:
        number = float(call.query.get(name, "0"))
    except ValueError:
        number = math.nan
    if not math.isfinite(number):
        raise Refusal(422, "malformed", f"?{name}= needs a number")
    return number


def _whole_number(call: Call, name: str) -> int:
    """Parse a query parameter as an integer, clamped to the range from 0 to `LARGEST`."""
    return int(min(LARGEST, max(0, _number(call, name))))


def _layout_in(raw: bytes) -> Layout:
    """Parse a layout. The first decoding only checks the JSON's types."""
    try:
        msgspec.json.decode(raw, type=_LayoutBody)
        return Layout.from_dict(msgspec.json.decode(raw))
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise Refusal(422, "malformed", f"not a layout: {error}") from error
