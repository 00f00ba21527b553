"""A small syncer that tests control. It keeps everything that it receives.

Transfers and control messages use one port. Each rule in `rules` lets one request fail.
"""

from __future__ import annotations

import json
import re
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from typing import Any
from urllib.parse import parse_qs, urlsplit

import msgspec
from torch import Tensor
from websockets.exceptions import InvalidState
from websockets.frames import Frame, Opcode
from websockets.http11 import Request
from websockets.server import ServerProtocol

from atoll.common.protocol.addresses import Address
from atoll.common.protocol.frames import decode, encode
from atoll.common.protocol.invite import Invite, invite_to
from atoll.common.protocol.passes import new_secret, presented
from atoll.common.store.log.chain import fragment_and_version_of, tile_digest
from atoll.core.messages import FragmentNews, LearnerReport, News, RunProgress
from atoll.core.reasons import ENDED
from atoll.core.settings import ProtocolSettings
from atoll.core.states import INITIAL, TRAINING
from atoll.tensors import Layout
from atoll.tensors.flat import gather
from atoll.tensors.settings import Codec
from messages import next_news
from tiled import Versions, values_in


@dataclass
class Rule:
    """The answer to the next request with this method and path, or a broken connection."""

    method: str
    fragment: str
    status: int = 0
    code: str = "scripted"
    cut_after_bytes: int = -1


class Control:
    """The syncer's end of a control connection."""

    def __init__(self, sock: socket.socket):
        self.sock = sock
        self.protocol = ServerProtocol()
        self.lock = threading.RLock()
        self.news: News | None = None
        """The last news. None until the learner has said who it is."""

    def begin(self, first: LearnerReport) -> None:
        who = (first.learner, first.process, first.incarnation)
        self.news = News(1, first.heard, *who, INITIAL, run=RunProgress(budget=10**12))

    def next_news(self, **changes: Any) -> News:
        assert self.news is not None
        self.news = next_news(self.news, **changes)
        return self.news

    def say(self, **changes: Any) -> None:
        with self.lock:
            if self.news is not None:
                self.send(encode(self.next_news(**changes)))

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
    chains: dict[int, Versions] = field(default_factory=dict)
    rules: list[Rule] = field(default_factory=list)
    layout: dict[str, Any] | None = None
    tiles: dict[str, dict[int, bytes]] = field(default_factory=dict)
    commits: dict[str, dict[str, Any]] = field(default_factory=dict)
    asked: list[tuple[str, str]] = field(default_factory=list)
    heard: list[LearnerReport] = field(default_factory=list)
    hellos: list[LearnerReport] = field(default_factory=list)
    """The standings that begin a connection, or ask for a life."""
    on_hello: Callable[[ScriptedSyncer], None] = lambda _syncer: None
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

    def say(self, **changes: Any) -> None:
        """Send news with these changes to all connected learners."""
        for control in list(self.controls):
            try:
                control.say(**changes)
            except (OSError, InvalidState):
                pass

    def newest(self, fragment: int, merged_number: int = 0) -> FragmentNews:
        """News of a fragment's newest version. `merged_number`: the learner's work in it."""
        version = self.chains[fragment].published
        merged_in = version.version if merged_number else -1
        return FragmentNews(fragment, version.version, version.digest, merged_number, merged_in)

    def publish(self, fragment: int, merged_number: int = 0) -> None:
        """Announce a fragment's newest version."""
        self.say(fragments=(self.newest(fragment, merged_number),))

    def end(self) -> None:
        """End the run."""
        self.say(phase=ENDED, why="the budget is trained")

    def hear(self, standing: LearnerReport) -> None:
        """For subclasses: a standing has arrived."""

    def reports(self) -> list[LearnerReport]:
        """The first standing after each step that was reported."""
        first: dict[tuple[int, int], LearnerReport] = {}
        for standing in self.heard[:]:
            if standing.step:
                first.setdefault((standing.incarnation, standing.step), standing)
        return list(first.values())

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
                _handler(self)(sock, peer, None)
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
                standing = decode(text, LearnerReport)
                is_hello = control.news is None or not standing.incarnation
                if control.news is None:
                    control.begin(standing)
                with self.changed:
                    self.heard.append(standing)
                    if is_hello:
                        self.hellos.append(standing)
                    self.changed.notify_all()
                if is_hello:
                    self.on_hello(self)
                self.hear(standing)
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
            "uplink": self.uplink,
            "seed": 7,
        }

    def begin_with(self, layout: Layout, tensors: Mapping[str, Tensor]) -> None:
        """Make these tensors version 0."""
        for fragment, tiles in enumerate(layout.tiles):
            self.chains[fragment] = Versions(fragment, tiles, gather(layout, fragment, tensors))

    def values_at(self, place: str) -> Tensor:
        """What was uploaded there, as a flat fragment."""
        tiles = Layout.from_dict(self.layout).tiles[int(place.rpartition("/")[2])]
        return values_in(tiles, [self.tiles[place][tile.number] for tile in tiles])


def greet(syncer: ScriptedSyncer, incarnation: int = 1, **news: Any) -> None:
    """Let a learner into a run that has version 0."""
    fragments = tuple(syncer.newest(fragment) for fragment in syncer.chains)
    syncer.say(incarnation=incarnation, phase=TRAINING, fragments=fragments, **news)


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
            path = re.sub(r"^(/atoll-tiles-.)?/atoll/v13/reef/", "", url.path)
            rule = syncer.rule_for(method, path)
            length = int(self.headers.get("Content-Length", 0))
            if rule is not None and rule.cut_after_bytes >= 0 and method == "PUT":
                self.rfile.read(min(rule.cut_after_bytes, length))
                self._log(method, path)
                self._cut()
                return
            body = self.rfile.read(length)
            if len(body) < length:  # the learner has left in the middle of its request
                self.close_connection = True
                return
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
            elif path == "model-files":
                self._json(201, None)
            elif method == "PUT":
                with syncer.lock:
                    syncer.tiles.setdefault(place, {})[int(last)] = body
                self._json(204, None)
            elif last == "commit":
                self._commit(place, json.loads(body))
            elif place == "fragments":
                chain = syncer.chains[int(last)].chain.for_reader(int(query["base"][0]))
                self._json(200, msgspec.to_builtins(chain))
            else:
                self._file(syncer.chains[fragment_and_version_of(path)[0]].get(path), cut)

        def _layout(self, method: str, body: bytes) -> None:
            if method == "PUT":
                syncer.layout = json.loads(body)
                self._json(204, None)
            elif syncer.layout is None:
                self._json(404, {"code": "no_layout", "sentence": "nobody brought one"})
            else:
                self._json(200, syncer.layout)

        def _commit(self, place: str, said: dict[str, Any]) -> None:
            arrived = {n: tile_digest(body) for n, body in syncer.tiles.get(place, {}).items()}
            missing = [n for n, digest in enumerate(said["tiles"]) if arrived.get(n) != digest]
            if not missing:
                syncer.commits[place] = said
            self._json(200, {"missing": missing})
            if not missing:
                syncer.on_commit(syncer, place)

        def _file(self, body: bytes | None, cut: int) -> None:
            if body is None:
                self._json(410, {"code": "gone", "sentence": "a newer one is there"})
                return
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body[:cut] if cut >= 0 else body)
            if 0 <= cut < len(body):
                self._cut()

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
