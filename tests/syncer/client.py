"""A real syncer in this process, and a scripted client with http.client and a blocking WebSocket.

The client doesn't use the learner's driver. It follows the documentation of the protocol.
"""

from __future__ import annotations

import http.client
import json
import socket
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import torch
from torch import Tensor
from websockets.sync.client import ClientConnection, connect

from atoll.common.protocol.addresses import Address
from atoll.common.protocol.constants import PROTOCOL, PROTOCOL_HEADER
from atoll.common.protocol.frames import decode
from atoll.common.protocol.frames import encode as frame_of
from atoll.common.protocol.invite import Invite, invite_to
from atoll.common.protocol.passes import Pass, Role, Secret, issue
from atoll.common.store.log.chain import Chain, tile_digest
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.core.messages import Fate, FragmentNews, LearnerReport, News
from atoll.core.reasons import ENDED
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import TRAINING
from atoll.syncer.options import SyncerOptions
from atoll.syncer.service import SyncerService
from atoll.syncer.service_settings import ServiceSettings
from atoll.syncer.settings import PENDING_LAYOUT, SyncerSettings
from atoll.tensors import Layout, TensorSpec, published
from atoll.tensors.settings import MergeSettings, OuterSettings
from atoll.tensors.tiles import TILE_NUMEL
from messages import next_standing
from tiled import copy_of, files_of

SECRET = Secret("s" * 43)
RUN = "syncer-test"
T = TypeVar("T")


@cache  # each new pass would have its own allowance
def authorization(role: Role = Role.LEARNER, name: str = "*", tokens: int = 0) -> str:
    return issue(SECRET, name, role, tokens=tokens).authorization


ROOT = f"/atoll/v13/{RUN}"
LANE = "/atoll-tiles-0"
DEADLINE_S = 20.0


def operators_invite(port: int) -> Invite:
    invite = invite_to(RUN, (Address("127.0.0.1", port),), "", SECRET)
    return invite.with_pass(SECRET, "*", Role.OPERATOR)


def layout_of(P: int = 2, rows: int = 8, tile_numel: int = TILE_NUMEL) -> Layout:
    specs = [TensorSpec(f"t{i}", (rows, 16), "matrix") for i in range(P)]
    return replace(Layout.from_specs(specs, P), tile_numel=tile_numel)


def settings_of(
    M: int = 1, P: int = 2, budget_tokens: int = 10**9, **service: Any
) -> SyncerSettings:
    times: dict[str, Any] = {"beat_s": 0.5, "silence_s": 5.0, "first_round_s": 2.0}
    protocol = ProtocolSettings(M=M, P=P, H=max(2, P), K=M, receipt="keep", **times)
    run = RunSettings(RUN, PENDING_LAYOUT, budget_tokens, max_away_s=5.0, rate_factor=1.0)
    outer = OuterSettings(lr=0.7, momentum=0.9, ramp_merges=0)
    merge = MergeSettings("mean", outer, "bf16")
    return SyncerSettings(run, protocol, merge, ServiceSettings(**service))


def tables_of(settings: SyncerSettings) -> dict[str, Any]:
    """The tables from which `settings_from` makes these settings."""
    tables: dict[str, Any] = msgspec.to_builtins(settings)
    del tables["run"]["layout"], tables["auto_keys"]
    merge = settings.fixed_values()["merge"]
    return {**tables, "outer": merge.pop("outer"), "merge": merge}


@contextmanager
def serving(root: Path, settings: SyncerSettings, **options: Any) -> Iterator[SyncerService]:
    service = SyncerService(settings, SyncerOptions(root, SECRET, **options))
    service.start()
    try:
        yield service
        if service.error is not None:
            raise service.error
    finally:
        service.stop()


def until(wanted: Callable[..., Any], what: str, deadline_s: float = DEADLINE_S) -> Any:
    end_s = time.monotonic() + deadline_s
    while time.monotonic() < end_s:
        found = wanted()
        if found:
            return found
        time.sleep(0.01)
    raise AssertionError(f"not within {deadline_s} s: {what}")


@dataclass
class Reply:
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def plain(self) -> Any:
        return json.loads(self.body)

    @property
    def code(self) -> str:
        return str(self.plain["code"])

    @property
    def is_committed(self) -> bool:
        return self.status == 200 and self.plain == {"missing": [], "is_reading": False}


@dataclass
class Http:
    """An HTTP connection that stays open."""

    port: int
    host: str = "127.0.0.1"
    role: Role = Role.LEARNER
    tls: ssl.SSLContext | None = None
    name: str = "*"
    tokens: int = 0
    lane_of: Callable[[int, int], int] = lambda _fragment, _tile: 0
    _connections: dict[str, http.client.HTTPConnection] = field(default_factory=dict)
    """One for each lane, and one for everything else."""

    def ask(
        self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> Reply:
        said = {
            "Authorization": authorization(self.role, self.name, self.tokens),
            PROTOCOL_HEADER: str(PROTOCOL),
        }
        said.update(headers or {})
        word = path[1 : len(LANE)] if path.startswith("/atoll-tiles-") else "http/1.1"
        if (connection := self._connections.get(word)) is None:
            connection = http.client.HTTPConnection(self.host, self.port, timeout=20)
            if self.tls:
                self.tls.set_alpn_protocols([word])
                connection = http.client.HTTPSConnection(
                    self.host, self.port, timeout=20, context=self.tls
                )
            self._connections[word] = connection
        try:
            connection.request(method, path, body, {k: v for k, v in said.items() if v})
            reply = connection.getresponse()
            data = reply.read()
        except (OSError, http.client.HTTPException):
            self.close()
            raise
        if reply.will_close:
            self.close()
        return Reply(reply.status, {k.lower(): v for k, v in reply.getheaders()}, data)

    def status(self) -> Any:
        return self.ask("GET", "/api/status").plain

    def put_tile(self, path: str, tile: int, body: bytes) -> Reply:
        lane = self.lane_of(int(path.rpartition("/")[2]), tile)
        return self.ask("PUT", f"/atoll-tiles-{lane}{path}/{tile}", body)

    def put_tiles(self, path: str, files: Sequence[bytes]) -> None:
        for tile, body in enumerate(files):
            reply = self.put_tile(path, tile, body)
            assert reply.status == 204, (reply.status, reply.body)

    def commit(
        self, path: str, files: Sequence[bytes], pseudo_gradient: PseudoGradient | None = None
    ) -> Reply:
        said = {
            "tiles": [tile_digest(each) for each in files],
            "pseudo_gradient": pseudo_gradient and asdict(pseudo_gradient),
        }
        return self.ask("POST", f"{path}/commit", json.dumps(said).encode())

    def get(self, name: str, max_bytes: int = 0) -> bytes | None:
        """One of the run's files, from its merger."""
        reply = self.ask("GET", f"{LANE}{ROOT}/{name}")
        return reply.body if reply.status == 200 else None

    def close(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()


def announce(
    port: int, request: str, num_bytes: int, name: str = "*", role: Role = Role.LEARNER
) -> socket.socket:
    """Open a request, but don't send its body or read the answer."""
    silent = socket.socket()
    silent.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    silent.settimeout(DEADLINE_S)
    silent.connect(("127.0.0.1", port))
    head = f"{request} HTTP/1.1\r\nHost: x\r\nAuthorization: {authorization(role, name)}\r\n"
    head += f"{PROTOCOL_HEADER}: {PROTOCOL}\r\n"
    silent.sendall(f"{head}Content-Length: {num_bytes}\r\n\r\n".encode())
    return silent


def is_closed(connection: socket.socket) -> bool:
    """Wait until the other end closes a connection. False if it sends something."""
    connection.settimeout(DEADLINE_S)
    try:
        return connection.recv(1) == b""
    except ConnectionResetError:  # it had not read all that we sent
        return True


@contextmanager
def control_of(
    port: int, tls: ssl.SSLContext | None = None, **headers: str
) -> Iterator[ClientConnection]:
    said = {
        "Authorization": authorization(),
        PROTOCOL_HEADER: str(PROTOCOL),
        **headers,
    }
    scheme, host = ("wss", "localhost") if tls else ("ws", "127.0.0.1")
    with connect(
        f"{scheme}://{host}:{port}{ROOT}/control",
        additional_headers={name: value for name, value in said.items() if value},
        compression=None,
        proxy=None,
        ssl=tls,
        open_timeout=60.0,
    ) as control:
        yield control


@dataclass
class Client:
    """A scripted learner."""

    port: int
    name: str = "a"
    process: str = "p1"
    layout: Layout = field(default_factory=layout_of)
    tls: ssl.SSLContext | None = None
    incarnation: int = 0
    tokens: int = 0
    step: int = 0
    num_sent: int = 0
    pass_: Pass = field(default_factory=lambda: issue(SECRET))

    def __post_init__(self) -> None:
        fingerprint = self.layout.fingerprint()
        self.standing = LearnerReport(self.name, self.process, fingerprint, 0)
        self.http = Http(self.port, "localhost" if self.tls else "127.0.0.1", tls=self.tls)
        if (num_lanes := self.layout.num_lanes) > 1:
            self.http.lane_of = lambda p, tile: self.layout.tiles[p][tile].owner(num_lanes)

    # ------------------------------------------------------------ control

    def bring_layout(self) -> Reply:
        return self.http.ask("PUT", f"{ROOT}/layout", json.dumps(self.layout.to_dict()).encode())

    def greet(self) -> None:
        """Connect, and ask to take part."""
        self.news: News | None = None
        self.fragments: dict[int, FragmentNews] = {}
        self.fates: dict[int, Fate] = {}
        """What was heard last over this connection: the news, and of each fragment and
        pseudo-gradient.
        """
        self._answered: set[tuple[int, int]] = set()
        self._stack = ExitStack()
        authorization = self.pass_.authorization
        control = control_of(self.port, self.tls, Authorization=authorization)
        self.socket = self._stack.enter_context(control)
        self.say()

    def hello(self) -> News:
        """Join the run."""
        self.greet()
        return self.await_welcome()

    def say(self, **changes: Any) -> None:
        """Send a standing with these changes."""
        changes = {"incarnation": self.incarnation, **changes}
        self.standing = next_standing(self.standing, self.news, **changes)
        self.socket.send(frame_of(self.standing))

    def listen(self, limit_s: float) -> bool:
        """Receive the next news, if they come in time."""
        try:
            frame = self.socket.recv(timeout=limit_s)
        except TimeoutError:
            return False
        self.news = decode(frame, News, 1 << 24)
        self.fragments |= {fragment.fragment: fragment for fragment in self.news.fragments}
        self.fates |= {fate.number: fate for fate in self.news.fates}
        return True

    def _await(self, find: Callable[[], T | None], what: str) -> T:
        end_s = time.monotonic() + DEADLINE_S
        while time.monotonic() < end_s:
            found = find()
            if found is not None:
                return found
            if not self.listen(0.5):
                self.say()  # as every learner, at beats
        raise AssertionError(f"not within {DEADLINE_S} s: {what}")

    def _await_news(self, is_wanted: Callable[[News], bool], what: str) -> News:
        return self._await(lambda: self.news if self.news and is_wanted(self.news) else None, what)

    def await_welcome(self) -> News:
        news = self._await_news(lambda news: not news.refused, "a life")
        self.incarnation = news.incarnation
        self.standing = replace(self.standing, incarnation=news.incarnation)
        return news

    def await_refusal(self) -> News:
        return self._await_news(lambda news: bool(news.refused), "a refusal")

    def await_initialise(self) -> News:
        return self._await_news(lambda news: news.initialise, "the request for version 0")

    def stop_loop(self) -> None:
        """Stop training, and drop the work that wasn't sent. The end of a run waits for that."""
        self.say(steps_ahead=0, origins=(self.step,) * self.layout.num_fragments)

    def await_phase(self, phase: str) -> News:
        if phase == ENDED:
            self.stop_loop()
        return self._await_news(lambda news: news.phase == phase and not news.refused, phase)

    def await_version(self, fragment: int, version: int = 0) -> FragmentNews:
        """Wait until a fragment has at least this version."""

        def find() -> FragmentNews | None:
            known = self.fragments.get(fragment)
            return known if known and known.version >= version else None

        return self._await(find, f"version {version} of fragment {fragment}")

    def await_fate(self, pseudo_gradient: PseudoGradient) -> Fate:
        return self._await(
            lambda: self.fates.get(pseudo_gradient.id.number), f"the fate of {pseudo_gradient.id}"
        )

    def await_call(self) -> FragmentNews:
        return self._await(self.take_call, "a call")

    def take_call(self) -> FragmentNews | None:
        """An open call that no test has taken yet."""
        for news in self.fragments.values():
            if news.call and (news.fragment, news.call) not in self._answered:
                self._answered.add((news.fragment, news.call))
                return news
        return None

    def train(self, steps: int = 1, tokens: int = 100, step_s: float = 0.05) -> None:
        for _ in range(steps):
            self.step += 1
            self.tokens += tokens
            self.say(step=self.step, tokens=self.tokens, step_s=step_s, metrics={"loss": 2.5})

    def announce(self, pseudo_gradient: PseudoGradient) -> None:
        """Say that a pseudo-gradient is being uploaded. A real learner lists only a few."""
        others = [other for other in self.standing.sending if other.id != pseudo_gradient.id]
        self.say(sending=(*others[-8:], pseudo_gradient))

    def leave(self) -> None:
        self.say(leaving="done")
        self.close()

    def close(self) -> None:
        self._stack.close()
        self.http.close()

    # ------------------------------------------------------------ bulk

    def initial(self, theta: dict[int, Tensor]) -> None:
        for fragment, values in theta.items():
            files = files_of(self.layout.tiles[fragment], "fp32", values)
            self.http.put_tiles(path := f"{ROOT}/initial/{fragment}", files)
            reply = self.http.commit(path, files)
            assert reply.is_committed, reply.body

    def cut(
        self, call: FragmentNews | None, fragment: int, base: int, first_token: int
    ) -> PseudoGradient:
        self.num_sent += 1
        id = PseudoGradientId(self.name, self.incarnation, self.num_sent)
        number = call.call if call else 0
        steps = max(1, (self.tokens - first_token) // 100)
        return PseudoGradient(
            id, fragment, base, first_token, self.tokens, steps, number, self.step
        )

    def contribute(self, pseudo_gradient: PseudoGradient, values: Tensor) -> Reply:
        self.announce(pseudo_gradient)
        files = self.files(pseudo_gradient, values)
        self.http.put_tiles(place(pseudo_gradient), files)
        return self.http.commit(place(pseudo_gradient), files, pseudo_gradient)

    def files(self, pseudo_gradient: PseudoGradient, values: Tensor) -> list[bytes]:
        return files_of(self.layout.tiles[pseudo_gradient.fragment], "bf16", values)

    def download(
        self, fragment: int, base: published.Published | None = None
    ) -> published.Published:
        chain = self.chain(fragment, base.version if base else None)
        return copy_of(self.http.get, self.layout.tiles[fragment], chain, base)

    def model(self) -> list[tuple[int, str, list[float]]]:
        """Each fragment's version, digest and values."""
        copies = (self.download(fragment) for fragment in range(self.layout.num_fragments))
        return [(each.version, each.digest, each.values.tolist()) for each in copies]

    def chain(self, fragment: int, base: int | None = None) -> Chain:
        return msgspec.json.decode(self.fetch(fragment, base).body, type=Chain)

    def fetch(self, fragment: int, base: int | None = None) -> Reply:
        query = "" if base is None else f"?base={base}"
        return self.http.ask("GET", f"{ROOT}/fragments/{fragment}{query}")


def place(pseudo_gradient: PseudoGradient) -> str:
    return f"{ROOT}/pseudo-gradients/{pseudo_gradient.id}/{pseudo_gradient.fragment}"


def thetas(layout: Layout, seed: int = 0) -> dict[int, Tensor]:
    dice = torch.Generator().manual_seed(seed)
    return {p: torch.randn(f.numel, generator=dice) for p, f in enumerate(layout.fragments)}


def begun(service_port: int, name: str = "a", layout: Layout | None = None) -> Client:
    """Start a run with one learner, which has sent the layout and version 0."""
    client = Client(service_port, name, layout=layout or layout_of())
    assert client.bring_layout().status in (200, 201)
    client.hello()
    client.await_initialise()
    client.initial(thetas(client.layout))
    client.await_phase(TRAINING)
    return client


@dataclass
class Merger:
    """Does rounds with one learner."""

    client: Client
    through: dict[int, int] = field(default_factory=dict)
    versions: dict[int, int] = field(default_factory=dict)

    def round(self, value: float = 0.01) -> FragmentNews:
        """Train until a fragment is called, contribute, and wait for the new version."""
        client = self.client
        while (call := client.take_call()) is None:
            client.train(1)
            client.listen(0.2)
        p = call.fragment
        base = self.versions.get(p, 0)
        pseudo_gradient = client.cut(call, p, base, self.through.get(p, 0))
        numel = client.layout.fragments[p].numel
        reply = client.contribute(
            pseudo_gradient, torch.full((numel,), value) + torch.arange(numel) / 1e4
        )
        assert reply.is_committed, reply.body
        announced = client.await_version(p, base + 1)
        self.through[p], self.versions[p] = pseudo_gradient.end_token, announced.version
        return announced
