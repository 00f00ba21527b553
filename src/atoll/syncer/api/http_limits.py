"""Limits what a client can make the HTTP server do: how much it parses, and how much it logs.

Anybody can send requests to the syncer's port. `authorize.py` raises a connection's quota of bytes
once a request has shown a *pass*, the access credential in an invite.
"""

from __future__ import annotations

import logging
from typing import Any

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from atoll.throttle import Throttle

IDLE_S = 30.0
"""An idle connection is closed after this long. Clients reconnect when they need to."""
HEAD_BYTES = 16 << 10
"""The size limit for the request line and headers."""
MAX_HELD_BYTES = 4 << 20
"""The limit on unparsed bytes per connection. It is several times what one read can return."""
LOG_AGAIN_S = 60.0


class MeteredHandler(web.RequestHandler):
    """Handles one connection, but only parses as many bytes as its quota allows.

    aiohttp parses whatever arrives, on the thread that also makes the syncer's decisions, and
    before any of our checks run. A body sent in one-byte chunks, or a message sent as empty frames,
    could keep that thread busy forever. So a connection begins with a quota for just the
    request line and headers. The rest waits until that request has been accepted.
    """

    quota_bytes = HEAD_BYTES
    """How many more bytes may be parsed."""
    _held = b""
    """Bytes that have arrived, but exceed the quota."""

    def data_received(self, data: bytes) -> None:
        """Parse what the quota allows, and stop reading if there is more."""
        if not data:  # aiohttp calls this itself, to resume parsing its buffer
            return super().data_received(data)
        data = self._held + data
        data, self._held = data[: self.quota_bytes], data[self.quota_bytes :]
        self.quota_bytes -= len(data)
        if self._held and self.transport is not None:
            self.transport.pause_reading()
            if len(self._held) > MAX_HELD_BYTES:  # aiohttp kept resuming despite our pauses
                self.transport.abort()
        if data:
            super().data_received(data)
        return None

    def set_quota(self, num_bytes: int) -> None:
        """Allow this many more bytes to be parsed, and parse any that were held back."""
        self.quota_bytes = num_bytes
        held, self._held = self._held, b""
        if held and self.transport is not None:
            if len(held) <= num_bytes:
                self.transport.resume_reading()
            self.data_received(held)


class RequestLog(logging.LoggerAdapter[logging.Logger]):
    """Limits what aiohttp logs about failed requests, because anybody can send bad ones.

    Each kind of error is logged once a minute. Invalid HTTP gets one line, while our own bugs keep
    their traceback.
    """

    def __init__(self, logger: logging.Logger) -> None:
        super().__init__(logger)
        self._throttle = Throttle(LOG_AGAIN_S)

    def log(self, level: int, msg: object, *args: object, **more: Any) -> None:
        """Log a message, unless the same kind of error was logged within the last minute."""
        error = more.get("exc_info")
        if not self.isEnabledFor(level) or not self._throttle.allows(type(error).__name__):
            return
        if isinstance(error, HttpProcessingError | ConnectionError):
            level, more["exc_info"] = logging.INFO, None
            msg, args = f"{msg}: malformed or incomplete (%s)", (*args, type(error).__name__)
        super().log(level, msg, *args, **more)
