"""The HTTP middleware that authenticates each request, and the adapter from HTTP to `commands.py`.

Clients send a *pass*, the access credential from their invite, in the Authorization header. A
request without a valid pass learns nothing about the run. Headers are never logged. Refusals are
counted, and answered with JSON: `{code, sentence}`.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from typing import cast

from aiohttp import web

from atoll.common.protocol import AccessError
from atoll.common.protocol.addresses import is_loopback, parse_address
from atoll.common.protocol.constants import HISTORY, LEARNER_HEADER, PROTOCOL, PROTOCOL_HEADER
from atoll.common.protocol.passes import ANYBODY, Pass, Role, Secret, issue
from atoll.common.store import StoreError
from atoll.syncer import Refusal
from atoll.syncer.allowance import Allowance
from atoll.syncer.api.commands import Call, Command, PassChecks, Result, pass_in, price_of
from atoll.syncer.api.http_limits import HEAD_BYTES, MeteredHandler
from atoll.syncer.api.new_connections import NewConnections
from atoll.syncer.context import Context

HEALTH = "/healthz"
DASHBOARD = "/"
PASS = web.RequestKey("pass", Pass)
"""The key under which a request stores its pass."""
ALLOWANCE = web.RequestKey("allowance", Allowance)
"""The key under which a request from a guest (an untrusted learner) stores its rate limits."""
STALL_S = 30.0
"""Give up on a request if nothing arrives for this long."""
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
Middleware = Callable[[web.Request, Handler], Awaitable[web.StreamResponse]]


def route(command: Command) -> web.RouteDef:
    """Make the aiohttp route that serves a command."""

    async def handler(request: web.Request) -> web.Response:
        call = Call(
            pass_=request[PASS],
            learner=learner_of(request),
            path=request.path,
            match=request.match_info,
            query=request.query,
            num_bytes=request.content_length,
            receive=partial(_receive, request),
        )
        return _response(await command.run(call))

    return web.route(command.method, command.path, handler)


def _response(result: Result) -> web.Response:
    return web.Response(status=result.status, body=result.body, content_type="application/json")


def _refusal(checks: PassChecks, error: Refusal) -> web.Response:
    """Count a refusal, and build its response with the headers that HTTP asks for."""
    response = _response(checks.refused(error))
    if error.retry_s > 0:
        response.headers["Retry-After"] = str(error.retry_s)
    if error.status == HTTPStatus.UNAUTHORIZED:
        response.headers["WWW-Authenticate"] = "Bearer"
    if error.status in (
        HTTPStatus.UNAUTHORIZED,
        HTTPStatus.FORBIDDEN,
        HTTPStatus.TOO_MANY_REQUESTS,
    ):
        response.force_close()
    if error.status == HTTPStatus.UPGRADE_REQUIRED:
        response.headers["Upgrade"] = f"{PROTOCOL_HEADER}/{PROTOCOL}"
    return response


def guard(
    secret: Secret, context: Context, connections: NewConnections, is_local: bool
) -> Middleware:
    """Make the middleware that checks each request, and turns a Refusal into a response.

    With `is_local`, only this machine can reach the syncer, so the dashboard needs no pass.
    """
    checks = PassChecks(context)
    observer_pass = issue(secret, ANYBODY, Role.OBSERVER)  # for requests that need no pass

    async def check(request: web.Request) -> None:
        """Authenticate the sender, lift the limits on its connection, and authorize the request.

        Until then, a connection has a deadline, and a quota of bytes that are parsed. Raises
        Refusal if a check fails.
        """
        pass_ = pass_in(request.headers.get("Authorization", ""), secret)
        match = request.match_info  # the values of the path's placeholders
        request[PASS] = pass_
        rate_limit_charge_s = price_of(match)  # a guest that is over its limit waits in the check
        await checks.check_pass(pass_, learner_of(request), request.transport, rate_limit_charge_s)

        connections.admit(request.protocol)  # removes the deadline
        allowance = checks.allowance(pass_)
        if allowance is None:  # a trusted sender
            handler_of(request).set_quota(sys.maxsize)
        else:  # a guest may send this body, and the head of its next request
            request[ALLOWANCE] = allowance
            handler_of(request).set_quota((request.content_length or 0) + HEAD_BYTES)

        protocol_version = request.headers.get(PROTOCOL_HEADER)
        checks.check_request(pass_, request.method, request.path, match, protocol_version)

    @web.middleware
    async def middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            if is_local:  # nobody outside can flood this port, so lift the limits at once
                connections.admit(request.protocol)
            if request.path in (HEALTH, DASHBOARD) or (is_local and _is_own_dashboard(request)):
                request[PASS] = observer_pass
                handler_of(request).set_quota(HEAD_BYTES)  # for the dashboard's next request
            else:
                await check(request)
            return await handler(request)
        except Refusal as error:
            return _refusal(checks, error)
        except StoreError as error:
            return _refusal(checks, Refusal(503, "store", str(error), retry_s=5))
        except web.HTTPException as error:
            if error.status < 400:
                raise
            known = {404: "unknown_path", 405: "unknown_method"}
            text = f"{request.method} {request.path}: {error.reason}"
            return _refusal(checks, Refusal(error.status, known.get(error.status, "http"), text))
        except ConnectionError:
            return web.Response()  # nobody will read it

    return middleware


def _is_own_dashboard(request: web.Request) -> bool:
    """Whether this is a history request from the dashboard, opened on this machine. The host has
    to be a loopback name, because another website could point its domain here (DNS rebinding).
    """
    try:
        return request.path == HISTORY and is_loopback(parse_address(request.host).host)
    except AccessError:
        return False


def handler_of(request: web.Request) -> MeteredHandler:
    """The handler of the request's connection, which limits how many bytes are parsed."""
    return cast(MeteredHandler, request.protocol)


def learner_of(request: web.Request) -> str:
    """The learner that the request claims to come from; empty if it names none."""
    return request.headers.get(LEARNER_HEADER, "")


async def _receive(request: web.Request) -> bytes:
    """Read a body whose size has been checked."""
    size = request.content_length or 0
    body = bytearray()  # grows as data arrives, so a claimed length reserves no memory
    try:
        while len(body) < size:
            async with asyncio.timeout(STALL_S):
                chunk = await request.content.readany()
            if not chunk:
                raise ConnectionError
            body += chunk
    except TimeoutError as error:
        text = f"got {len(body)} of {size} bytes, then nothing for {STALL_S:g} s"
        raise Refusal(408, "stalled", text) from error
    except (ConnectionError, web.RequestPayloadError) as error:
        raise Refusal(400, "broken_off", f"got only {len(body)} of {size} bytes") from error
    return bytes(body)
