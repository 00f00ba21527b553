"""The control WebSocket: passes a learner's messages to `reception.py`, and sends the replies.

Control messages are small reports and instructions; tensors travel on other connections. The first
message has a deadline. If a message is invalid, or claims to be from another learner, the
connection is closed with the reason, and the syncer's core never sees the message.

A message mostly repeats the one before, so trusted learners' messages are compressed. Otherwise the
reports of ten steps a second could use up a very slow link's bandwidth.

Each connection has a bounded queue of outgoing messages. A learner that doesn't read is
disconnected, so it can't slow down the others. Everything here runs on the control thread.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress

from aiohttp import WSCloseCode, WSMessage, WSMsgType, web

from atoll.common.protocol import WireError
from atoll.common.protocol.constants import CONTROL, LEARNER_FRAME_BYTES
from atoll.common.protocol.passes import Pass
from atoll.syncer import Refusal
from atoll.syncer.allowance import CHEAP_S, TimeAccount
from atoll.syncer.api.authorize import ALLOWANCE, PASS, handler_of
from atoll.syncer.api.http_limits import HEAD_BYTES, MeteredHandler
from atoll.syncer.api.reception import Reception
from atoll.syncer.link import GOING_AWAY, REFUSED, Link
from atoll.threads import log_crash, start_task

FRAME_HEAD_BYTES = 14
"""The maximum size of a WebSocket frame header."""
GUEST_QUOTA_BYTES = LEARNER_FRAME_BYTES + HEAD_BYTES
"""How many bytes a guest (an untrusted learner) may send without completing a message."""
REASON_BYTES = 120
"""The reason in a close frame is limited to 123 bytes."""


class SocketLink(Link):
    """A learner's control connection over a WebSocket. `pass_` is the learner's credential.

    Setting `why` to a reason is what makes the link count as closed (`Link.is_closed`).
    """

    def __init__(
        self,
        socket: web.WebSocketResponse,
        transport: asyncio.Transport | None,
        queue_bytes: int,
        pass_: Pass,
    ) -> None:
        super().__init__(pass_)
        self.socket = socket
        self._transport = transport
        self._max_queued_bytes = queue_bytes
        self._queue: deque[str] = deque()
        self._queued_bytes = 0
        self._wake = asyncio.Event()
        self._close_code = REFUSED

    def send(self, frame: str) -> None:
        """Queue a message. If the queue is full, drop the connection."""
        if self.is_closed:
            return
        self._queued_bytes += len(frame)
        if self._queued_bytes <= self._max_queued_bytes:
            self._queue.append(frame)
            self._wake.set()
            return
        self.why = f"it left {self._queued_bytes} bytes of messages unread"
        self._abort()  # a learner that doesn't read wouldn't see the reason

    def close(self, code: int, reason: str) -> None:
        """Send what is queued, then close with this reason."""
        if not self.is_closed:
            self._close_code, self.why = code, reason
            self._wake.set()

    async def write(self) -> None:
        """Send messages until the link closes. Runs as its own task."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._queue:
                frame = self._queue.popleft()
                await self.socket.send_str(frame)
                self._queued_bytes -= len(frame)
            if self.is_closed:
                text = self.why.encode()[:REASON_BYTES].decode(errors="ignore")  # whole characters
                await self.socket.close(code=self._close_code, message=text.encode())
                return

    def write_failed(self, error: Exception) -> None:
        """Drop the connection after `write` has failed, or the learner would wait on it forever."""
        if not isinstance(error, ConnectionError):
            log_crash(error)
        self._abort()

    def _abort(self) -> None:
        if self._transport is None:
            return
        # Debian 12's Python 3.11.2 raises this for a TLS connection that was closed twice.
        with suppress(AttributeError):
            self._transport.abort()


class ControlSocket:
    """Handles control connections."""

    def __init__(self, reception: Reception) -> None:
        driver = reception.driver
        self._reception, self._driver = reception, driver
        self._control_thread = driver.context.control
        self._service_settings = driver.context.settings.service
        self._silence_s = driver.context.settings.protocol.silence_s

    def routes(self, root: str) -> list[web.RouteDef]:
        return [web.get(f"{root}/{CONTROL}", self.control, allow_head=False)]

    async def control(self, request: web.Request) -> web.StreamResponse:
        """Serve one control connection until it closes."""
        self._driver.open_run()  # raises Refusal if no site has sent the model's layout yet
        socket = web.WebSocketResponse(
            max_msg_size=LEARNER_FRAME_BYTES,
            compress=not _is_guest(request),  # a guest's limits count the bytes that it sends
            autoping=False,  # aiohttp would answer without limit, so `_read` answers instead
            heartbeat=3 * self._silence_s,
        )
        try:
            await socket.prepare(request)
        except ValueError as error:  # aiohttp expects ASCII
            raise Refusal(400, "malformed", "the handshake's key is not ASCII") from error
        queue_bytes = self._service_settings.queue_bytes
        link = SocketLink(socket, request.transport, queue_bytes, request[PASS])
        writer = start_task(link.write(), on_crash=link.write_failed)
        why = "the connection was lost"
        try:
            why = await self._read(link, request)
        finally:
            self._control_thread.ask(self._reception.link_ended, link, why)
            # Send what is queued, but don't wait long for a learner that doesn't read.
            with suppress(TimeoutError, ConnectionError):
                link.close(GOING_AWAY, why)
                await asyncio.wait_for(writer, 1.0)
        return socket

    async def _read(self, link: SocketLink, request: web.Request) -> str:
        """Read messages until the connection ends. Returns the reason."""
        socket = link.socket
        handler = handler_of(request)  # parses the bytes of this connection
        is_guest = _is_guest(request)
        # A budget of the syncer's time. A guest shares it with the other users of its invite.
        rate_limit = request[ALLOWANCE].messages if is_guest else TimeAccount()
        if is_guest:
            handler.set_quota(GUEST_QUOTA_BYTES)
        timeout_s = self._service_settings.hello_s
        first_message_by_s: float | None = self._control_thread.loop.time() + timeout_s
        while True:
            try:
                async with asyncio.timeout_at(first_message_by_s):
                    frame = await socket.receive()
            except TimeoutError:
                text = f"no message within {timeout_s:g} s"
                return self._refuse(link, "hello", text)
            if is_guest and frame.type in (WSMsgType.TEXT, WSMsgType.PING, WSMsgType.PONG):
                _refill_quota(handler, frame)
            if frame.type in (WSMsgType.PING, WSMsgType.PONG):
                if frame.type is WSMsgType.PING:
                    await socket.pong(frame.data)
                await rate_limit.spend(CHEAP_S)  # sleeps while the sender is over its budget
                continue
            if frame.type is WSMsgType.BINARY:
                return self._refuse(link, "malformed", "control messages have to be text")
            if frame.type is not WSMsgType.TEXT:
                was_closed = socket.close_code == WSCloseCode.OK
                return "the connection was closed" if was_closed else "the connection was lost"
            if link.is_closed:
                return link.why
            try:
                await self._reception.receive(link, frame.data, rate_limit)
            except WireError as error:
                return self._refuse(link, error.code, error.sentence)
            first_message_by_s = None

    def _refuse(self, link: Link, code: str, sentence: str) -> str:
        """Close a link because of an invalid or missing message, and return the reason."""
        self._driver.context.counts.refuse(code)
        link.close(REFUSED, f"{code}: {sentence}")
        return f"{code}: {sentence}"


def _is_guest(request: web.Request) -> bool:
    """Whether the sender is untrusted. Only such requests have an allowance: their rate limits."""
    return ALLOWANCE in request


def _refill_quota(handler: MeteredHandler, frame: WSMessage) -> None:
    """Give a guest back the bytes that a complete message took from its connection's quota.

    The connection only parses as many bytes as its quota allows. Incomplete messages earn nothing
    back, so an endless run of empty frames stalls instead of keeping the control thread busy.
    """
    num_bytes = len(frame.data.encode() if frame.type is WSMsgType.TEXT else frame.data)
    quota_bytes = handler.quota_bytes + num_bytes + FRAME_HEAD_BYTES
    handler.set_quota(min(quota_bytes, GUEST_QUOTA_BYTES))
