"""A small syncer that tests control. It keeps everything that it receives.

Transfers and control messages use one port. Each rule in `rules` lets one request fail.
"""

from __future__ import annotations

import hashlib
import json
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from typing import Any
from urllib.parse import parse_qs, urlsplit
from zlib import crc32

import msgspec
from websockets.exceptions import InvalidState
from websockets.frames import Frame, Opcode
from websockets.http11 import Request
from websockets.server import ServerProtocol

from atoll.access.addresses import Address
from atoll.access.invite import Invite, invite_to
from atoll.access.passes import new_secret, presented
from atoll.core.messages import News, Standing
from atoll.core.settings import ProtocolSettings
from atoll.tensors.published import Chain
from atoll.tensors.settings import Codec
from atoll.wire.frames import decode, encode
from words import Hello, Published, Teller, Welcome, overheard

PART = 4 << 20


@dataclass
class Rule:
    """The answer to the next request with this method and path, or a broken connection."""

    method: str
    fragment: str
    status: int = 0
    code: str = "scripted"
    cut_after_bytes: int = -1


class Control:
    """The syncer's end of a control connection. It uses the words of `words.py`."""

    def __init__(self, sock: socket.socket):
        self.sock = sock
        self.protocol = ServerProtocol()
        self.lock = threading.Lock()
        self.last: Standing | None = None
        self.teller: Teller | None = None
        self.telling = threading.Lock()

    def hear(self, text: str) -> list[Any]:
        """The new words in a standing. The first one of a connection also contains a Hello."""
        standing, last = decode(text, Standing), self.last
        self.last = standing
        who = (standing.learner, standing.process)
        found = overheard(standing, last)
        if last is None:
            news = News(
                1, standing.heard, *who, standing.incarnation, "initialising", budget=10**12
            )
            self.teller = Teller(news)
            if standing.incarnation:
                found.insert(0, Hello(*who, standing.layout, standing.incarnation))
        return found

    def tell(self, word: object) -> None:
        """Send news with this word to the learner."""
        if self.teller is not None:
            with self.telling:
                self.send(encode(self.teller.tell(word)))

    def send(self, text: str) -> None:
        with self.lock:
            self.protocol.send_text(text.encode())
            self._flush()

    def frames(self) -> Iterator[str]:
        """Yield frames until the connection ends."""
        while data := self.sock.recv(1 << 16):
            with self.lock:
                self.protocol.receive_data(data)
                events = self.protocol.events_received()
                for event in events:
                    if isinstance(event, Request):
                        self.protocol.send_response(self.protocol.accept(event))
                self._flush()
            for event in events:
                if isinstance(event, Frame) and event.opcode is Opcode.TEXT:
                    yield bytes(event.data).decode()
                elif isinstance(event, Frame) and event.opcode is Opcode.CLOSE:
                    return

    def _flush(self) -> None:
        for data in self.protocol.data_to_send():
            self.sock.sendall(data)


@dataclass
class ScriptedSyncer:
    """The syncer, with its versions and everything that it has received."""

    protocol: ProtocolSettings
    uplink: Codec = "fp32"
    downlink: Codec = "fp32"
    chains: dict[int, Chain] = field(default_factory=dict)
    rules: list[Rule] = field(default_factory=list)
    layout: dict[str, Any] | None = None
    parts: dict[str, dict[int, bytes]] = field(default_factory=dict)
    commits: dict[str, dict[str, Any]] = field(default_factory=dict)
    asked: list[tuple[str, str]] = field(default_factory=list)
    heard: list[object] = field(default_factory=list)
    on_message: Callable[[ScriptedSyncer, object], None] = lambda _syncer, _message: None
    on_commit: Callable[[ScriptedSyncer, str], None] = lambda _syncer, _place: None

    def __post_init__(self) -> None:
        self.secret = new_secret()
        self.lock = threading.RLock()
        self.changed = threading.Condition(self.lock)
        self.controls: list[Control] = []
        self.sockets: list[socket.socket] = []
        self.open = threading.Event()
        self.open.set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def invite(self) -> Invite:
        return invite_to("reef", (Address("127.0.0.1", self.port),), "", self.secret)

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def close(self) -> None:
        self.open.set()
        try:
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes up whoever accepts
        except OSError:
            pass
        self._listener.close()
        self.cut_all()

    def cut_all(self) -> None:
        """Break all connections."""
        with self.lock:
            sockets, self.sockets = self.sockets, []
        for sock in sockets:
            try:
                sock.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass
            sock.close()

    def say(self, word: object) -> None:
        """Send a word to all connected learners."""
        for control in list(self.controls):
            try:
                control.tell(word)
            except (OSError, InvalidState):
                pass

    def wait(self, until: Callable[[], bool], limit_s: float = 20.0) -> None:
        """Wait until a condition holds. It is checked after every request and message."""
        with self.changed:
            assert self.changed.wait_for(until, limit_s), "what was waited for never came"

    # ------------------------------------------------------------ connections

    def _accept(self) -> None:
        while True:
            try:
                sock, peer = self._listener.accept()
            except OSError:
                return
            with self.lock:
                self.sockets.append(sock)
            threading.Thread(target=self._serve, args=(sock, peer), daemon=True).start()

    def _serve(self, sock: socket.socket, peer: Any) -> None:
        try:
            first = sock.recv(200, socket.MSG_PEEK)
            if b"/control " in first:
                self._control(sock)
            else:
                _handler(self)(sock, peer, None)  # type: ignore[arg-type]
        except OSError:
            pass
        finally:
            sock.close()

    def _control(self, sock: socket.socket) -> None:
        control = Control(sock)
        self.controls.append(control)
        try:
            for text in control.frames():
                self.open.wait()
                found = control.hear(text)
                with self.changed:
                    self.heard += found
                    self.changed.notify_all()
                for word in found:
                    self.on_message(self, word)
        finally:
            self.controls.remove(control)

    # ------------------------------------------------------------ answers

    def rule_for(self, method: str, path: str) -> Rule | None:
        with self.lock:
            for rule in self.rules:
                if rule.method == method and rule.fragment in path:
                    self.rules.remove(rule)
                    return rule
        return None

    def settings(self) -> dict[str, Any]:
        return {
            "protocol": msgspec.to_builtins(self.protocol),
            "codecs": {"uplink": self.uplink, "downlink": self.downlink},
            "strategy": "balanced",
            "seed": 7,
        }

    def update_from(self, fragment: int, base: int | None) -> tuple[int, str, str, bytes]:
        update = self.chains[fragment].update_from(base)
        return update.version, update.digest, update.form, b"".join(update.body)

    def body_of(self, place: str) -> bytes:
        parts = self.parts[place]
        return b"".join(parts[index] for index in sorted(parts))


def greet(syncer: ScriptedSyncer, message: object) -> None:
    """Answer a Hello, in a run that has version 0."""
    if isinstance(message, Hello):
        syncer.say(Welcome(1, message.learner, 1, True, message.process))
        for fragment, chain in syncer.chains.items():
            published = chain.published
            syncer.say(Published(1, fragment, published.version, published.digest))


def _handler(syncer: ScriptedSyncer) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        timeout = 30

        def log_message(self, *_: object) -> None:
            pass

        def do_GET(self) -> None:
            self._do("GET")

        def do_PUT(self) -> None:
            self._do("PUT")

        def do_POST(self) -> None:
            self._do("POST")

        def _do(self, method: str) -> None:
            syncer.open.wait()
            url = urlsplit(self.path)
            path = url.path.removeprefix("/atoll/v6/reef/")
            rule = syncer.rule_for(method, path)
            length = int(self.headers.get("Content-Length", 0))
            if rule is not None and rule.cut_after_bytes >= 0 and method == "PUT":
                self.rfile.read(min(rule.cut_after_bytes, length))
                self._log(method, path)
                self._cut()
                return
            body = self.rfile.read(length)
            if presented(self.headers["Authorization"], syncer.secret) is None:
                self._json(401, {"code": "uninvited", "sentence": "who are you"})
            elif rule is not None and rule.status:
                self._json(rule.status, {"code": rule.code, "sentence": f"scripted {rule.code}"})
            else:
                cut = rule.cut_after_bytes if rule is not None else -1
                self._answer(method, path, parse_qs(url.query), (body, cut))
            self._log(method, path)

        def _log(self, method: str, path: str) -> None:
            with syncer.changed:
                syncer.asked.append((method, path))
                syncer.changed.notify_all()

        def _answer(
            self, method: str, path: str, query: dict[str, list[str]], given: tuple[bytes, int]
        ) -> None:
            body, cut = given
            place, _, last = path.rpartition("/")
            if path == "settings":
                self._json(200, syncer.settings())
            elif path == "layout":
                self._layout(method, body)
            elif method == "PUT":
                self._part(place.removesuffix("/parts"), int(last), body)
            elif last == "parts":
                self._json(200, {"parts": sorted(syncer.parts.get(place, {}))})
            elif last == "commit":
                self._commit(place, json.loads(body))
            else:
                base = int(query["base"][0]) if "base" in query else None
                self._version(int(last), base, cut)

        def _layout(self, method: str, body: bytes) -> None:
            if method == "PUT":
                syncer.layout = json.loads(body)
                self._json(204, None)
            elif syncer.layout is None:
                self._json(404, {"code": "no_layout", "sentence": "nobody brought one"})
            else:
                self._json(200, syncer.layout)

        def _part(self, place: str, index: int, body: bytes) -> None:
            if f"{crc32(body):08x}" != self.headers["Atoll-Crc32"]:
                self._json(422, {"code": "checksum", "sentence": "not the bytes"})
                return
            with syncer.lock:
                syncer.parts.setdefault(place, {})[index] = body
            self._json(204, None)

        def _commit(self, place: str, said: dict[str, Any]) -> None:
            body = syncer.body_of(place)
            good = said["sha256"] == hashlib.sha256(body).hexdigest() and len(body) == said["bytes"]
            syncer.commits[place] = said
            self._json(202 if good else 422, None if good else {"code": "malformed"})
            if good:
                syncer.on_commit(syncer, place)

        def _version(self, fragment: int, base: int | None, cut: int) -> None:
            version, digest, form, body = syncer.update_from(fragment, base)
            match = self.headers.get("If-Match")
            if match is not None and match != f'"{digest}"':
                self._json(412, {"code": "changed", "sentence": "a newer one is there"})
                return
            asked, status, part = self.headers.get("Range"), 200, body
            if asked and body:
                first, last = (int(x) for x in asked.removeprefix("bytes=").split("-"))
                part, status = body[first : last + 1], 206
            self.send_response(status)
            if status == 206:
                stop = first + len(part) - 1
                self.send_header("Content-Range", f"bytes {first}-{stop}/{len(body)}")
            self.send_header("ETag", f'"{digest}"')
            self.send_header("Atoll-Version", str(version))
            self.send_header("Atoll-Form", form)
            self.send_header("Content-Length", str(len(part)))
            self.end_headers()
            if 0 <= cut < len(part):
                self.wfile.write(part[:cut])
                self._cut()
            else:
                self.wfile.write(part)

        def _cut(self) -> None:
            self.close_connection = True
            try:
                self.connection.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass

        def _json(self, status: int, plain: object) -> None:
            body = b"" if plain is None else json.dumps(plain).encode()
            self.send_response(status)
            if status != 204:
                self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    return Handler
