"""Remote procedure calls between the syncer and a merger's process, both ways over one socket.

A message names a method of a protocol in `orders.py`, and is decoded with that method's type hints.
So unlike with pickle, a message can't contain code. On the socket, each message is a 4-byte length
followed by MessagePack.
"""

from __future__ import annotations

import queue
import socket
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import cache, partial
from itertools import count
from typing import Any, NamedTuple, get_args, get_origin, get_type_hints

import msgspec

from atoll.syncer.merger import MergerFailed, MergerLost
from atoll.syncer.merger.orders import Failure
from atoll.threads import OnCrash, new_thread

StartCall = Callable[[str, tuple[Any, ...]], Future[Any] | None]
"""Starts a call without blocking. Returns None if the call needs no answer."""


class _Message(msgspec.Struct, frozen=True, array_like=True):
    """A call if it has a `method`, and otherwise the answer to the call with this number."""

    number: int
    method: str
    body: msgspec.Raw
    failure: Failure | None = None


class _Decoders(NamedTuple):
    arguments: msgspec.msgpack.Decoder[Any]
    result: msgspec.msgpack.Decoder[Any]


@cache
def _decoders(protocol: type, method: str) -> _Decoders:
    """The decoders for the types in a method's signature."""
    hints = get_type_hints(getattr(protocol, method))
    result = hints.pop("return")
    if get_origin(result) is Future:
        (result,) = get_args(result)
    arguments: Any = tuple[tuple(hints.values())]  # type: ignore[misc]
    return _Decoders(msgspec.msgpack.Decoder(arguments), msgspec.msgpack.Decoder(result))


class Pipe:
    """One end of the socket. Incoming calls to the protocol `ours` are passed to `start`. Outgoing
    calls go to the protocol `theirs`. `on_lost` is called when the other end is gone.
    """

    def __init__(
        self, sock: socket.socket, ours: type, start: StartCall, theirs: type, on_lost: OnCrash
    ) -> None:
        self._sock = sock
        self._ours = ours
        self._start = start
        self._theirs = theirs
        self._on_lost = on_lost
        self._numbers = count(1)
        self._waiting: dict[int, tuple[str, Future[Any]]] = {}
        """The method and the future of each unanswered call, by the call's number."""
        self._lost: Exception | None = None
        """Why the connection has ended; None while it works."""
        self._lock = threading.Lock()
        self._unsent: queue.SimpleQueue[object] = queue.SimpleQueue()
        """The outgoing messages. A thread sends them, so that a frozen process can't block a
        caller. None ends that thread.
        """
        # Build all decoders now: msgspec may crash if two threads race to first use a class.
        for protocol in (ours, theirs):
            for method in vars(protocol):
                if not method.startswith("_"):
                    _decoders(protocol, method)

    def open(self, first: object = None) -> None:
        """Start the threads. The other end reads `first`, if given, with `read_first`."""
        if first is not None:
            self._unsent.put(first)
        new_thread("pipe", self._read, on_crash=self._end).start()
        new_thread("pipe", self._write, on_crash=self._end).start()

    def call(self, method: str, *args: Any) -> Future[Any]:
        """Start a call. Never blocks."""
        future = Future[Any]()
        number = next(self._numbers)
        with self._lock:
            if self._lost is not None:
                future.set_exception(self._lost)
                return future
            self._waiting[number] = (method, future)
        self._unsent.put(_Message(number, method, _raw(args)))
        return future

    def tell(self, method: str, *args: Any) -> None:
        """Start a call that has no answer."""
        self._unsent.put(_Message(0, method, _raw(args)))

    def close(self) -> None:
        """End both directions. Calls that are under way fail."""
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    def _write(self) -> None:
        with suppress(OSError):  # `_read` notices it too
            while (message := self._unsent.get()) is not None:
                body = msgspec.msgpack.encode(message)
                self._sock.sendall(len(body).to_bytes(4, "big") + body)

    def _read(self) -> None:
        with self._sock, self._sock.makefile("rb") as file, suppress(OSError):
            while size := int.from_bytes(file.read(4), "big"):
                body = file.read(size)
                if len(body) == size:  # otherwise the other end died in the middle
                    self._handle(msgspec.msgpack.decode(body, type=_Message))
        self._end(MergerLost("a merger's process has ended"))

    def _end(self, lost: Exception) -> None:
        """Fail all pending and future calls with this error."""
        self._unsent.put(None)
        with self._lock:
            self._lost = lost
            waiting, self._waiting = self._waiting, {}
        self._on_lost(lost)
        for _, future in waiting.values():
            future.set_exception(lost)

    def _handle(self, message: _Message) -> None:
        """Start an incoming call, or complete the future of a call that was answered."""
        if message.method:
            arguments = _decoders(self._ours, message.method).arguments.decode(message.body)
            started = self._start(message.method, arguments)
            if started is not None:
                started.add_done_callback(partial(self._answer, message.number))
            return
        with self._lock:
            method, future = self._waiting.pop(message.number)
        if message.failure is not None:
            future.set_exception(MergerFailed(message.failure.code, message.failure.sentence))
        else:
            future.set_result(_decoders(self._theirs, method).result.decode(message.body))

    def _answer(self, number: int, done: Future[Any]) -> None:
        """Send back the result of an incoming call."""
        error = MergerLost("the syncer is stopping") if done.cancelled() else done.exception()
        if error is None:
            self._unsent.put(_Message(number, "", _raw(done.result())))
        elif isinstance(error, MergerFailed):
            self._unsent.put(_Message(number, "", _raw(None), Failure(error.code, str(error))))
        elif isinstance(error, Exception):
            self._on_lost(error)


def read_first(sock: socket.socket) -> bytes:
    """Read the encoded value that the other end passed to `Pipe.open`. Empty if that end is
    gone.
    """
    size = int.from_bytes(sock.recv(4, socket.MSG_WAITALL), "big")
    body = sock.recv(size, socket.MSG_WAITALL) if size else b""
    return body if len(body) == size else b""


def _raw(value: object) -> msgspec.Raw:
    return msgspec.Raw(msgspec.msgpack.encode(value))
