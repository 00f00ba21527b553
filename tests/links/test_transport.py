"""Transfers over real sockets: parts, resuming, checksums, refusals and broken connections."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest
import torch

from atoll.core.ids import Cut, CutId
from atoll.links import BadCopyError, GivenUpError, LinkBrokenError, RefusedError, is_final
from atoll.links.bulk_connection import BulkConnection, RateLimit, Request
from atoll.links.endpoint import Endpoint, endpoint_of
from atoll.links.over_network import NetworkTransport
from atoll.links.transport import parcel_of
from atoll.tensors import FragmentLayout, Piece
from atoll.tensors.codecs import encode
from atoll.tensors.published import Chain, Published, digest_of, first_version, next_version
from atoll.tensors.settings import Codec
from atoll.wire.protocol import PART_BYTES
from learner.scripted_syncer import Rule, ScriptedSyncer

NUMEL = (9 << 20) // 4  # three parts, the last one short
PARAMETERS = Piece("weight", "vector", False, 0, 1, 0, NUMEL - 99)
WHOLE = FragmentLayout((PARAMETERS, Piece("mean", "vector", True, 0, 1, NUMEL - 99, 99)))
CUT = Cut(CutId("ann", 3, 7), 1, 0, 0, 100, 4, 1, 4)
PLACE = "contributions/ann.3.7/1"


@dataclass
class Rig:
    syncer: ScriptedSyncer
    endpoint: Endpoint
    transport: NetworkTransport
    own: BulkConnection

    def fetch(self, whole: FragmentLayout, base: Published | None) -> Published:
        return self.transport.download(self.own, 0, whole, self.syncer.downlink, base)


@pytest.fixture
def rig(new_syncer: Callable[..., ScriptedSyncer]) -> Iterator[Rig]:
    syncer = new_syncer()
    endpoint = endpoint_of(syncer.invite)
    crashes: list[BaseException] = []
    transport = NetworkTransport(endpoint, crashes.append, num_connections=3)
    own = transport.connect()
    yield Rig(syncer, endpoint, transport, own)
    transport.workers.stop()
    own.close()
    assert crashes == []


def parcel(values: torch.Tensor) -> object:
    return parcel_of(CUT.fragment, "fp32", encode("fp32", values), CUT)


def values(seed: int = 0) -> torch.Tensor:
    return torch.randn(NUMEL, generator=torch.Generator().manual_seed(seed))


def send(rig: Rig, again: bool = False, wanted: Callable[[], bool] = lambda: True) -> None:
    rig.transport.upload(rig.own, parcel(values()), wanted, again)  # type: ignore[arg-type]


def test_parts_arrive_and_are_committed(rig: Rig) -> None:
    send(rig)
    assert rig.syncer.body_of(PLACE) == values().numpy().tobytes()
    assert [len(rig.syncer.parts[PLACE][i]) for i in range(3)] == [4 << 20, 4 << 20, 1 << 20]
    said = rig.syncer.commits[PLACE]
    assert said["cut"]["id"] == {"learner": "ann", "incarnation": 3, "number": 7}
    assert (said["codec"], said["bytes"]) == ("fp32", 4 * NUMEL)


def test_broken_connection_only_costs_the_current_part(rig: Rig) -> None:
    # Twice: a kept connection may have been closed, so the first break is tried once more at once.
    rig.syncer.rules += [Rule("PUT", "parts/1", cut_after_bytes=1 << 20) for _ in range(2)]
    send(rig)
    assert rig.syncer.body_of(PLACE) == values().numpy().tobytes()
    assert ("GET", f"{PLACE}/parts") in rig.syncer.asked
    sent = [path for method, path in rig.syncer.asked if method == "PUT"]
    assert sent.count(f"{PLACE}/parts/0") == 1


def test_second_try_sends_only_what_is_missing(rig: Rig) -> None:
    body = values().numpy().tobytes()
    rig.syncer.parts[PLACE] = {0: body[:PART_BYTES], 2: body[2 * PART_BYTES :]}
    send(rig, again=True)
    assert [path for method, path in rig.syncer.asked if method == "PUT"] == [f"{PLACE}/parts/1"]
    assert rig.syncer.body_of(PLACE) == body


def test_part_with_a_bad_checksum_is_sent_again(rig: Rig) -> None:
    rig.syncer.rules.append(Rule("PUT", "parts/2", 422, "checksum"))
    send(rig)
    assert rig.syncer.body_of(PLACE) == values().numpy().tobytes()


@pytest.mark.parametrize(
    ("status", "code", "final"),
    [
        (409, "conflict", True),
        (409, "stale", True),
        (410, "closed", True),
        (413, "size", True),
        (422, "non_finite", True),
        (503, "starting", False),
        (507, "disk_full", False),
        (401, "uninvited", False),
    ],
)
def test_refusals_have_a_reason_and_say_whether_they_are_final(
    rig: Rig, status: int, code: str, final: bool
) -> None:
    rig.syncer.rules.append(Rule("POST", "commit", status, code))
    with pytest.raises(RefusedError, match=f"scripted {code}") as caught:
        send(rig)
    assert is_final(caught.value) is final
    assert caught.value.code == code


def test_unwanted_upload_stops(rig: Rig) -> None:
    with pytest.raises(GivenUpError):
        send(rig, wanted=lambda: False)
    assert rig.syncer.parts == {}


def test_error_for_a_stopped_server_names_the_address(rig: Rig) -> None:
    rig.syncer.close()
    with pytest.raises(LinkBrokenError, match=rig.syncer.address):
        send(rig)


def chain_of(num_versions: int, codec: Codec = "fp32") -> Chain:
    chain = Chain(first_version(values()))
    for version in range(num_versions):
        theta = chain.published.values + 0.01 * values(version + 1)
        chain.append(*next_version(chain.published, theta, codec, WHOLE.num_exact))
    return chain


def test_full_copy_is_downloaded_in_parts(rig: Rig) -> None:
    rig.syncer.chains[0] = chain_of(1)
    found = rig.fetch(WHOLE, None)
    assert (found.version, found.digest) == (1, digest_of(found.values))
    assert torch.equal(found.values, rig.syncer.chains[0].published.values)
    assert len(rig.syncer.asked) == 3


def test_increments_are_applied_over_the_base(rig: Rig) -> None:
    rig.syncer.downlink = "int8"
    chain, base = chain_of(3, "int8"), chain_of(0).published
    rig.syncer.chains[0] = chain
    before = base.values.clone()
    found = rig.fetch(WHOLE, base)
    assert found.version == 3
    assert torch.equal(found.values, chain.published.values)
    assert torch.equal(base.values, before), "the base is never written to"
    assert rig.fetch(WHOLE, found) is found


def test_download_continues_after_a_broken_connection(rig: Rig) -> None:
    rig.syncer.chains[0] = chain_of(0)
    rig.syncer.rules.append(Rule("GET", "fragments/0", cut_after_bytes=1000))
    rig.syncer.rules.append(Rule("GET", "fragments/0", cut_after_bytes=1 << 20))
    found = rig.fetch(WHOLE, None)
    assert torch.equal(found.values, rig.syncer.chains[0].published.values)


def test_download_starts_again_if_the_version_changes(rig: Rig) -> None:
    rig.syncer.chains[0] = chain_of(0)
    original = rig.syncer.update_from

    def update_from(fragment: int, base: int | None) -> tuple[int, str, str, bytes]:
        answer = original(fragment, base)
        if rig.syncer.chains[0].published.version == 0:
            rig.syncer.chains[0] = chain_of(1)
        return answer

    rig.syncer.update_from = update_from  # type: ignore[method-assign]
    found = rig.fetch(WHOLE, None)
    assert found.version == 1
    assert torch.equal(found.values, rig.syncer.chains[0].published.values)


def test_versions_that_change_during_every_download_are_retried_later(rig: Rig) -> None:
    rig.syncer.chains[0] = chain_of(0)
    rig.syncer.rules += [Rule("GET", "fragments/0", 412, "changed") for _ in range(3)]
    with pytest.raises(RefusedError, match="scripted changed") as caught:
        rig.fetch(WHOLE, None)
    assert caught.value.retryable, "or a full copy is asked for, which takes longer"


def test_wrong_digest_asks_for_a_full_copy(rig: Rig) -> None:
    rig.syncer.downlink = "int8"
    rig.syncer.chains[0] = chain_of(1, "int8")
    other = first_version(values(9))
    with pytest.raises(BadCopyError, match="should have digest"):
        rig.fetch(WHOLE, other)


def test_response_larger_than_the_layout_is_refused_unread(rig: Rig) -> None:
    rig.syncer.chains[0] = chain_of(0)
    with pytest.raises(LinkBrokenError, match="instead of 40"):
        rig.fetch(FragmentLayout((replace(PARAMETERS, numel=10),)), None)


def test_rate_limit_slows_uploads(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    clock = SimpleNamespace(monotonic=lambda: 0.0, sleep=waits.append)
    monkeypatch.setattr("atoll.links.bulk_connection.time", clock)
    pace = RateLimit(8.0)  # 1 MB/s
    assert pace.slice_bytes(1 << 20) == 50_000
    for _ in range(4):
        pace.take(100_000)
    assert sum(waits) == pytest.approx(0.05 + 0.15 + 0.25, abs=0.2)
    assert waits == sorted(waits)


def test_requests_can_use_a_proxy(new_syncer: Callable[..., ScriptedSyncer]) -> None:
    """Usually a proxy only gets CONNECT for TLS. We also use it for plain HTTP on the loopback."""
    syncer = new_syncer()
    with contextlib.closing(socket.create_server(("127.0.0.1", 0))) as listener:
        port = listener.getsockname()[1]
        seen = _tunnel_once(listener, syncer.port)
        endpoint = endpoint_of(syncer.invite, proxy=f"http://127.0.0.1:{port}")
        own = BulkConnection(endpoint, RateLimit())
        answer = own.ask(Request("GET", own.endpoint.path("settings")))
        own.close()
    assert answer.status == 200
    assert seen[0].startswith(f"CONNECT {syncer.address}".encode())


def _tunnel_once(listener: socket.socket, port: int) -> list[bytes]:
    seen: list[bytes] = []

    def pump(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_WR)

    def serve() -> None:
        client, _ = listener.accept()
        seen.append(client.recv(4096))
        client.sendall(b"HTTP/1.1 200 go\r\n\r\n")
        server = socket.create_connection(("127.0.0.1", port))
        back = threading.Thread(target=pump, args=(server, client), daemon=True)
        back.start()
        pump(client, server)
        back.join(5)
        client.close()
        server.close()

    threading.Thread(target=serve, daemon=True).start()
    return seen


def test_printed_endpoint_does_not_show_the_pass(
    new_syncer: Callable[..., ScriptedSyncer],
) -> None:
    invite = new_syncer().invite
    endpoint = endpoint_of(invite)
    assert invite.pass_.seal not in f"{endpoint!r} {endpoint}"
