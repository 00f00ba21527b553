"""The API endpoints for the status, the settings, operators' commands, and sites' final reports.

A handler gets a `Call` whose *pass* (the access credential in an invite) has been checked. It
returns a `Result`, or raises `Refusal(HTTP status, code, sentence)`. A *guest* is an untrusted
learner. The endpoints for the model are in `model_handlers.py` and `commits.py`.
"""

from __future__ import annotations

import asyncio
import math
from concurrent.futures import Future

import msgspec
from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from atoll.common.observe.dashboard import document as dashboard_document
from atoll.common.observe.dashboard.history import History
from atoll.common.observe.metrics import StatusCollector
from atoll.common.observe.status import Status
from atoll.common.protocol.constants import (
    DONE,
    EVALUATION,
    FINAL_LOSS,
    GIVEN_UP,
    HISTORY,
    NO_FILES,
    RETIRE,
    REVOKE,
    SETTINGS,
    SITES,
    STATUS,
    STOP,
)
from atoll.common.protocol.limits import LARGEST
from atoll.common.protocol.passes import Role, Secret, checksum_key
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import is_name
from atoll.syncer import Refusal
from atoll.syncer.api.authorize import DASHBOARD, HEALTH
from atoll.syncer.api.commands import Call, Command, Result
from atoll.syncer.api.model_handlers import ModelHandlers
from atoll.syncer.api.reception import Reception
from atoll.syncer.capacity import syncer_needs
from atoll.syncer.model_files import SavedFiles
from atoll.syncer.open_run import OpenRun
from atoll.syncer.status import StatusBoard

NEWEST_EVENTS = 50
"""How many of the run's events the status includes."""
POLL_S = 0.1
NUM_POLLS = 100
"""A request for the history looks for updates this many times, `POLL_S` apart."""
SITE_LIST_BYTES = 1 << 16
"""The size limit for the list of sites that `atoll up` sends."""


class Handlers:
    """The handlers of this module's endpoints. `commands` also lists `ModelHandlers.commands`."""

    def __init__(
        self, reception: Reception, board: StatusBoard, history: History, secret: Secret
    ) -> None:
        driver = reception.driver
        self._driver = driver
        """Holds the run. Until there is one, `run` is None and `open_run()` raises Refusal."""
        self._reception = reception
        """Admits learners as far as their passes allow, and revokes passes."""
        self._status_board = board
        self._checksum_key = checksum_key(secret)
        self._history = history
        """The losses and events that the dashboard shows."""
        self._context = driver.context
        """Has the syncer's settings and the run's log, even before there is a run."""
        self._on_worker = driver.context.workers.work
        """Runs a blocking function on a worker thread."""
        self._control = driver.context.control
        """The thread that makes the syncer's decisions. `await answer(f)` runs `f` there and
        returns its result. `ask(f)` returns a future instead."""
        self._model_files = SavedFiles(driver.context.log.blobs)
        self._collecting: Future[Status] | None = None
        """The latest collection of the status, which may still be under way."""
        self._model_handlers = ModelHandlers(reception, self._model_files)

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
            *self._model_handlers.commands(root),
            Command("POST", f"{root}/{STOP}", self.stop),
            Command("POST", f"{root}/{SITES}", self.sites),
            Command("POST", f"{root}/{RETIRE}", self.retire),
            Command("POST", f"{root}/{REVOKE}", self.revoke),
            Command("POST", f"{root}/{EVALUATION}", self.evaluation),
            Command("PUT", f"{root}/{FINAL_LOSS}", self.expect_final_loss),
            Command("POST", f"{root}/{FINAL_LOSS}", self.final_loss),
            Command("POST", f"{root}/{DONE}", self.done),
            Command("POST", f"{root}/{GIVEN_UP}", self.given_up),
            Command("POST", f"{root}/{NO_FILES}", self.no_files),
        ]

    # ------------------------------------------------------------ status and settings

    async def health(self, _: web.Request) -> web.Response:
        """Respond with 200 if the control thread is responsive."""
        await self._control.answer(lambda: None)
        response = web.json_response({"ok": True})
        response.force_close()  # no pass is needed here, so don't keep the connection open
        return response

    async def status(self, _: Call) -> Result:
        """The run's status as JSON."""
        body = await self._collect_status() | {"events": self._history.past.events[-NEWEST_EVENTS:]}
        return Result(body=msgspec.json.encode(body))

    async def _collect_status(self) -> Status:
        """Collect the status. Concurrent requests share it, to spare the control thread."""
        if self._collecting is None or self._collecting.done():
            self._collecting = self._control.ask(self._status_board.status)
        return await asyncio.shield(asyncio.wrap_future(self._collecting))

    async def dashboard(self, _: web.Request) -> web.Response:
        """The dashboard's HTML. It fetches its data from `history`."""
        document = dashboard_document()
        response = web.Response(text=document.html, content_type="text/html")
        response.headers["Content-Security-Policy"] = document.policy
        response.headers["X-Content-Type-Options"] = "nosniff"
        response.headers["Referrer-Policy"] = "no-referrer"
        response.headers["Cache-Control"] = "no-cache"
        response.force_close()  # no pass is needed here, so don't keep the connection open
        return response

    async def history(self, call: Call) -> Result:
        """The history since the Unix time `?after=`. Waits up to ten seconds for something new."""
        after = _query_number(call, "after")
        for _ in range(NUM_POLLS):
            last_updated_at = self._history.past.at
            if last_updated_at > after:
                break
            await asyncio.sleep(POLL_S)
        body = msgspec.json.encode(self._history.since(after))
        return Result(body=body)

    async def metrics(self, _: web.Request) -> web.Response:
        """The status for Prometheus."""
        body = await self._on_worker(generate_latest, StatusCollector(await self._collect_status()))
        return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE_LATEST})

    async def settings(self, call: Call) -> Result:
        """The settings that learners need."""
        run = self._driver.run  # None until a site has sent the layout
        layout_fingerprint = run.parameters.fingerprint if run else ""
        settings = run.parameters.settings if run else self._context.settings
        body = settings.for_learners(self._context.log.epoch, layout_fingerprint)
        if run and _counts_steps_of_any_size(run):
            body["divide_batch"] = False  # a step with a smaller batch would still count in full
        body["is_guest"] = call.pass_.is_guest
        if call.pass_.allows(Role.LEARNER) and not call.pass_.is_guest:
            body["checksum_key"] = self._checksum_key
            if run:
                blobs = self._context.log.blobs
                body["syncer_needs"] = await self._on_worker(syncer_needs, run.parameters, blobs)
        model_files = await self._on_worker(self._model_files.read)
        body["conventions"] = model_files.conventions  # None while the run has no model files
        return Result(body=msgspec.json.encode(body))

    # ------------------------------------------------------------ operators' commands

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
            listed = msgspec.json.decode(await call.body(SITE_LIST_BYTES), type=ev.SitesListed)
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
        refused = await self._tell_core(asked)
        if refused is not None:
            raise Refusal(409, refused.reason.code, refused.reason.sentence)
        return Result(202)

    async def revoke(self, call: Call) -> Result:
        """Remove the learner `?name=`. Revoke passes issued up to now, or `?issued=` if later."""
        name = call.query.get("name", "")
        issued_ms = _query_integer(call, "issued")
        saving = await self._control.answer(self._reception.revoke, name, issued_ms)
        try:
            await self._on_worker(self._context.log.wait_for, saving)
        except Refusal as why:
            text = (
                f"{name} is locked out, but the revocation isn't saved yet, so a restart would "
                "undo it"
            )
            raise Refusal(409, "disk", f"{text}: {why.sentence}") from None
        return Result(202)

    async def _tell_core(self, event: ev.SyncerEvent) -> fx.Refuse | None:
        """Have the core handle an event on the control thread. Returns its refusal, if any."""
        effects = await self._control.answer(self._driver.open_run().tell, event)
        return next((effect for effect in effects if isinstance(effect, fx.Refuse)), None)

    # ------------------------------------------------------------ sites' reports

    async def evaluation(self, call: Call) -> Result:
        """Record the held-out `?loss=` of the merged model, for the dashboard."""
        loss = _query_number(call, "loss")
        if call.pass_.is_guest:
            text = "a guest can't report a held-out loss: use run.invite"
            raise Refusal(403, "role", text)
        self._history.held_out = loss
        return Result(202)

    async def expect_final_loss(self, call: Call) -> Result:
        """Record that `?site=` may evaluate the final model, so that the syncer waits before
        exiting.
        """
        name = _trusted_site(call)
        self._history.final_losses.expect(name)
        self._history.past.sites_without_files.discard(name)  # its command is running again
        return Result(202)

    async def no_files(self, call: Call) -> Result:
        """Record that the command of `?site=` has ended, and has written no files."""
        self._history.past.sites_without_files.add(_trusted_site(call))
        return Result(202)

    async def final_loss(self, call: Call) -> Result:
        """Record that `?site=` has finished, and its `?loss=` on the final model if it has one."""
        loss = _query_number(call, "loss") if "loss" in call.query else None
        self._history.final_losses.report(_trusted_site(call), loss)
        return Result(202)

    async def done(self, call: Call) -> Result:
        """Record that the training loop of `?site=` has ended after `?steps=`. That may end the
        run.
        """
        name = _trusted_site(call)
        steps = _query_integer(call, "steps")
        self._history.final_losses.report(name, held_out=None)
        refused = await self._tell_core(ev.Finished(name, steps))
        if refused is not None:
            raise Refusal(503, refused.reason.code, refused.reason.sentence, retry_s=1)
        return Result(202)

    async def given_up(self, call: Call) -> Result:
        """Record that `?site=` has failed permanently. The run ends if the other sites have
        finished.
        """
        name = _trusted_site(call)
        self._history.final_losses.report(name, held_out=None)
        await self._tell_core(ev.GaveUp(name))
        return Result(202)


def _counts_steps_of_any_size(run: OpenRun) -> bool:
    """Whether the run's length counts steps, whatever their batch size. It does if sites have
    joined, but none of the first ones reported its samples per step (`step_size`).
    """
    workload = run.state.workload
    return bool(workload.sites) and not workload.length.step_size


def _trusted_site(call: Call) -> str:
    """Return the name in `?site=`. Raises Refusal unless the caller is that site, and no guest."""
    name = call.query.get("site", "")
    if call.pass_.is_guest or not is_name(name) or not call.pass_.admits(name):
        raise Refusal(403, "role", "only a trusted site can report how it has finished")
    return name


def _query_number(call: Call, name: str) -> float:
    """Parse a query parameter as a finite number; 0 if it is missing."""
    try:
        number = float(call.query.get(name, "0"))
    except ValueError:
        number = math.nan
    if not math.isfinite(number):
        raise Refusal(422, "malformed", f"?{name}= needs a number")
    return number


def _query_integer(call: Call, name: str) -> int:
    """Parse a query parameter as an integer, clamped from 0 to the largest that is safe in JSON."""
    return int(min(LARGEST, max(0, _query_number(call, name))))
