"""Checks every request: first the pass, then the protocol version, then the run.

A request without a valid pass learns nothing about the run. Headers are never logged. Refusals are
counted, and answered with JSON: `{code, sentence}`.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import cast

from aiohttp import web

from atoll.access import AccessError
from atoll.access.addresses import is_loopback, parse_address
from atoll.access.passes import Pass, Role, Secret, presented
from atoll.blobs import StoreError
from atoll.syncer import Refusal
from atoll.syncer.accept import HEAD_BYTES, Connections, MeteredHandler
from atoll.syncer.allowance import CHEAP_S, COSTLY_S, Allowance
from atoll.syncer.context import Context
from atoll.wire import WireError
from atoll.wire.protocol import (
    CONTROL,
    HISTORY,
    LEARNER_HEADER,
    PROTOCOL,
    PROTOCOL_HEADER,
    RETIRE,
    REVOKE,
    ROOT,
    STOP,
    check_protocol,
)

HEALTH = "/healthz"
PAGE = "/"
FOR_OPERATORS = (STOP, RETIRE, REVOKE)
PASS = web.RequestKey("pass", Pass)
"""The pass that came with the request."""
ALLOWANCE = web.RequestKey("allowance", Allowance)
"""Set only on requests from guests."""
STALL_S = 30.0
"""Give up on a request if nothing arrives for this long."""
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
Middleware = Callable[[web.Request, Handler], Awaitable[web.StreamResponse]]


def refusal(error: Refusal) -> web.Response:
    """The response for a refusal."""
    response = web.json_response(
        {"code": error.code, "sentence": error.sentence}, status=error.status
    )
    if error.retry_s > 0:
        response.headers["Retry-After"] = str(error.retry_s)
    if error.status == 401:
        response.headers["WWW-Authenticate"] = "Bearer"
    if error.status in (401, 403, 429):
        response.force_close()
    if error.status == 426:
        response.headers["Upgrade"] = f"{PROTOCOL_HEADER}/{PROTOCOL}"
    return response


def guard(secret: Secret, context: Context, connections: Connections, is_local: bool) -> Middleware:
    """Make the middleware that checks each request, and turns a Refusal into a response.

    `is_local`: only this machine can reach the syncer, so its page needs no pass.
    """

    @web.middleware
    async def middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            if is_local:
                connections.admit(request.protocol)
            if request.path not in (HEALTH, PAGE) and not (is_local and _is_own_page(request)):
                pass_ = request[PASS] = _pass_of(request, secret)
                context.revocations.check(pass_, learner_of(request))
                if pass_.is_guest:
                    request[ALLOWANCE] = context.allowances.setdefault(
                        pass_.claim, Allowance(pass_)
                    )
                    price_s = CHEAP_S if "fragment" in request.match_info else COSTLY_S
                    await request[ALLOWANCE].admit(request.transport, price_s)
                connections.admit(request.protocol)
                room = (request.content_length or 0) + HEAD_BYTES if pass_.is_guest else sys.maxsize
                handler_of(request).make_room(room)
                _check(request, pass_, context.settings.run.run)
            else:
                handler_of(request).make_room(HEAD_BYTES)  # for the page's next request
            return await handler(request)
        except Refusal as error:
            context.counts.refuse(error.code)
            return refusal(error)
        except StoreError as error:
            return refusal(Refusal(503, "store", str(error), 5))
        except web.HTTPException as error:
            if error.status < 400:
                raise
            known = {404: "unknown_path", 405: "unknown_method"}
            text = f"{request.method} {request.path}: {error.reason}"
            return refusal(Refusal(error.status, known.get(error.status, "http"), text))
        except ConnectionError:
            return web.Response()  # nobody will read it

    return middleware


def _is_own_page(request: web.Request) -> bool:
    """Whether this is a history request from the run's page, opened on this machine. The host has
    to be a loopback name, because another website could point its domain here (DNS rebinding).
    """
    try:
        return request.path == HISTORY and is_loopback(parse_address(request.host).host)
    except AccessError:
        return False


def _pass_of(request: web.Request, secret: Secret) -> Pass:
    found = presented(request.headers.get("Authorization", ""), secret)
    if found is None:
        raise Refusal(401, "unauthorized", "this needs the pass from the run's invite")
    return found


def _check(request: web.Request, pass_: Pass, run: str) -> None:
    """Raise Refusal if the protocol version or the run is wrong, or the role doesn't allow this."""
    if not request.path.startswith("/atoll/"):
        return
    if request.path != ROOT and not request.path.startswith(f"{ROOT}/"):
        text = f"this syncer speaks protocol {PROTOCOL} at {ROOT}: use the same version of Atoll"
        raise Refusal(426, "protocol", text)
    try:
        check_protocol(request.headers.get(PROTOCOL_HEADER))
    except WireError as error:
        raise Refusal(426, error.code, error.sentence) from error
    asked = request.match_info.get("run", run)
    if asked != run:
        raise Refusal(404, "run", f"this is run {run!r}, not {asked[:80]!r}")
    only_looks = request.method == "GET" and not request.path.endswith(f"/{CONTROL}")
    needed = Role.OBSERVER if only_looks else Role.LEARNER
    if request.path.rpartition("/")[2] in FOR_OPERATORS:
        needed = Role.OPERATOR
    if not pass_.allows(needed):
        raise Refusal(403, "role", _MAY_NOT[needed])


_MAY_NOT = {
    Role.LEARNER: "this invite only allows watching",
    Role.OPERATOR: (
        "only the run's operator can do that: use the folder that `atoll init` created, or create "
        "an operator's invite there with `atoll invite FOLDER NAME --role operator`"
    ),
}


def handler_of(request: web.Request) -> MeteredHandler:
    """The request's connection."""
    return cast(MeteredHandler, request.protocol)


def learner_of(request: web.Request) -> str:
    """The learner that the request claims to come from; empty if it names none."""
    return request.headers.get(LEARNER_HEADER, "")


async def read_body(request: web.Request, limit_bytes: int) -> bytes:
    """Read a small body. Raises Refusal if it is larger than the limit."""
    length = request.content_length
    if length is None:
        raise Refusal(411, "length", "the Content-Length header is missing")
    if length > limit_bytes:
        raise Refusal(413, "size", f"{length} bytes is too large: the limit is {limit_bytes}")
    body = bytearray()  # grows as data arrives, so a claimed length reserves no memory
    async for chunk in _chunks(request, length):
        body += chunk
    return bytes(body)


async def _chunks(request: web.Request, size: int) -> AsyncIterator[bytes]:
    """Yield a body in chunks, as it arrives."""
    filled = 0
    try:
        while filled < size:
            async with asyncio.timeout(STALL_S):
                chunk = await request.content.readany()
            if not chunk:
                raise Refusal(400, "broken_off", f"got only {filled} of {size} bytes")
            filled += len(chunk)
            yield chunk
    except TimeoutError as error:
        text = f"got {filled} of {size} bytes, then nothing for {STALL_S:g} s"
        raise Refusal(408, "stalled", text) from error
    except (ConnectionError, web.RequestPayloadError) as error:
        raise Refusal(400, "broken_off", f"got only {filled} of {size} bytes") from error
