"""Transfers over real sockets: tiles, resuming, digests, refusals and broken connections."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from types import SimpleNamespace

import msgspec
import pytest
import torch

from atoll.common.links import (
    BadCopyError,
    GivenUpError,
    LinkBrokenError,
    RefusedError,
    is_final,
    transfer_threads,
)
from atoll.common.links.bulk_connection import BulkConnection
from atoll.common.links.endpoint import endpoint_of
from atoll.common.links.over_network import NetworkTransport
from atoll.common.links.rate_limit import RateLimit
from atoll.common.links.tile_upload import TileUpload
from atoll.common.store.log.chain import Chain
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.published import Published
from atoll.tensors.settings import Codec
from examples.test_examples import wait_until
from learner.scripted_syncer import Rule, ScriptedSyncer
from tiled import Versions, files_of, first_version, values_in

NUMEL = 1 << 16
SPECS = [TensorSpec("weight", (NUMEL - 99,), "vector"), TensorSpec("mean", (99,), "vector", True)]
LAYOUT = replace(Layout.from_specs(SPECS, 1), tile_numel=NUMEL // 2)
TILES = LAYOUT.tiles[0]
"""Two for the weight, and one for the buffer."""
PSEUDO_GRADIENT = PseudoGradient(PseudoGradientId("ann", 3, 7), 0, 0, 0, 100, 4, 1, 4)
PLACE = "pseudo-gradients/ann.3.7/0"


def values(seed: int = 0) -> torch.Tensor:
    return torch.randn(NUMEL, generator=torch.Generator().manual_seed(seed))


FILES = files_of(TILES, "fp32", values())


@dataclass
class Rig:
    syncer: ScriptedSyncer
    transport: NetworkTransport
    own: BulkConnection

    def fetch(self, base: Published | None = None, layout: Layout = LAYOUT) -> Published:
        return self.transport.download(self.own, layout, 0, base)

    def asked(self, method: str, num: int) -> list[str]:
        """The paths of these requests, once the syncer has noted that many."""

        def paths() -> list[str]:
            return [path for each, path in self.syncer.asked if each == method]

        self.syncer.wait(lambda: len(paths()) >= num)
        return paths()

    def has_all(self) -> bool:
        files = [self.syncer.tiles[PLACE][tile.number] for tile in TILES]
        return PLACE in self.syncer.commits and torch.equal(values_in(TILES, files), values())


@pytest.fixture
def rig(new_syncer: Callable[..., ScriptedSyncer]) -> Iterator[Rig]:
    syncer = new_syncer()
    crashes: list[BaseException] = []
    transport = NetworkTransport(endpoint_of(syncer.invite), crashes.append, num_connections=3)
    own = transport.connect()
    yield Rig(syncer, transport, own)
    transport.stop(20.0)
    own.close()
    assert crashes == []


def send(rig: Rig, again: bool = False, wanted: Callable[[], bool] = lambda: True) -> None:
    rig.transport.upload(
        rig.own, TileUpload(LAYOUT, 0, PSEUDO_GRADIENT, FILES.__getitem__), wanted, again
    )


def test_tiles_arrive_and_are_committed(rig: Rig) -> None:
    send(rig)
    assert rig.has_all() and len(rig.asked("PUT", 3)) == 3
    said = rig.syncer.commits[PLACE]
    assert said["pseudo_gradient"]["id"] == {"learner": "ann", "incarnation": 3, "number": 7}


def test_idle_threads_close_their_connections(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer_threads, "IDLE_S", 0.05)
    threads = rig.transport.up
    for _ in range(2):  # they reconnect
        threads.submit(lambda own: rig.transport.put(own, PLACE, 0, FILES[0], 0)).result()
        assert threads.sockets()
        wait_until(lambda: all(sock.fileno() == -1 for sock in threads.sockets()))
    assert len(rig.asked("PUT", 2)) == 2


def test_broken_connection_only_costs_the_current_tile(rig: Rig) -> None:
    # Twice: a kept connection may have been closed, so the first break is tried once more at once.
    rig.syncer.rules += [Rule("PUT", f"{PLACE}/1", cut_after_bytes=1000) for _ in range(2)]
    send(rig)
    assert rig.has_all()
    assert rig.asked("PUT", 5).count(f"{PLACE}/0") == 1


@pytest.mark.parametrize("middle", [{}, {1: FILES[0]}], ids=["missing", "damaged"])
def test_second_try_sends_only_what_is_needed(rig: Rig, middle: dict[int, bytes]) -> None:
    rig.syncer.tiles[PLACE] = {0: FILES[0], 2: FILES[2]} | middle
    send(rig, again=True)
    assert rig.asked("PUT", 1) == [f"{PLACE}/1"]
    assert rig.has_all()


def test_upload_whose_tile_never_arrives_is_retried_later(rig: Rig) -> None:
    rig.syncer.rules += [Rule("PUT", f"{PLACE}/1", 204) for _ in range(9)]
    with pytest.raises(LinkBrokenError, match="keep getting lost"):
        send(rig)


@pytest.mark.parametrize(
    ("status", "code", "final"),
    [
        (409, "replaced", True),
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
    assert rig.syncer.tiles == {}


def test_error_for_a_stopped_server_names_the_address(rig: Rig) -> None:
    rig.syncer.close()
    with pytest.raises(LinkBrokenError, match=rig.syncer.address):
        send(rig)


def versions_of(num_steps: int, codec: Codec = "fp32") -> Versions:
    versions = Versions(0, TILES, values())
    for step in range(num_steps):
        versions.move_to(versions.published.values + 0.01 * values(step + 1), codec)
    return versions


def is_newest(rig: Rig, found: Published) -> bool:
    newest = rig.syncer.chains[0].published
    is_same = (found.version, found.digest) == (newest.version, newest.digest)
    return is_same and torch.equal(found.values, newest.values)


def test_full_copy_takes_one_request_per_tile_however_many_steps_it_has(rig: Rig) -> None:
    rig.syncer.chains[0] = versions_of(5)
    assert is_newest(rig, rig.fetch())
    assert len(rig.asked("GET", 4)) == 4


def test_steps_are_applied_over_the_base(rig: Rig) -> None:
    rig.syncer.chains[0], base = versions_of(3, "int8"), versions_of(0).published
    found = rig.fetch(base)
    assert is_newest(rig, found)
    assert not any("folded" in path for path in rig.asked("GET", 8))
    assert torch.equal(base.values, values()), "the base is never written to"
    assert rig.fetch(found) is found


def test_reader_that_is_far_behind_gets_the_newest_values(rig: Rig) -> None:
    rig.syncer.chains[0], base = versions_of(5), versions_of(1).published
    assert is_newest(rig, rig.fetch(base))


def test_download_continues_after_a_broken_connection(rig: Rig) -> None:
    rig.syncer.chains[0] = versions_of(0)
    rig.syncer.rules += [Rule("GET", "all.0001", cut_after_bytes=n) for n in (1000, 100_000)]
    assert is_newest(rig, rig.fetch()) and not rig.syncer.rules


def test_download_starts_again_if_a_snapshot_replaces_its_files(rig: Rig) -> None:
    old, new = versions_of(0), versions_of(0)
    name = new.chain.full.name
    new.chain = Chain(msgspec.structs.replace(new.chain.full, name=name.replace("-0001", "-0002")))
    new.files = {key.replace("-0001", "-0002"): body for key, body in new.files.items()}
    old.get = lambda *_: rig.syncer.chains.update({0: new})
    rig.syncer.chains[0] = old
    assert is_newest(rig, rig.fetch())


def test_damaged_tile_is_restored_but_two_are_never_used(rig: Rig) -> None:
    versions = rig.syncer.chains[0] = versions_of(0)
    first, second, *_ = versions.chain.full.files
    versions.files[first] = versions.files[first][:-1] + b"x"
    assert is_newest(rig, rig.fetch())
    del versions.files[second]
    with pytest.raises(BadCopyError, match="damaged"):
        rig.fetch()


def test_base_with_another_digest_asks_for_a_full_copy(rig: Rig) -> None:
    rig.syncer.chains[0] = versions_of(1, "int8")
    with pytest.raises(BadCopyError, match="isn't the one that we have"):
        rig.fetch(first_version(values(9)))


def test_response_larger_than_the_layout_is_refused_unread(rig: Rig) -> None:
    rig.syncer.chains[0] = versions_of(0)
    small = Layout.from_specs([TensorSpec("weight", (768,), "vector")], 1)
    with pytest.raises(LinkBrokenError, match="too large"):
        rig.fetch(layout=replace(small, tile_numel=256))


def test_rate_limit_slows_uploads(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    clock = SimpleNamespace(monotonic=lambda: 0.0, sleep=waits.append)
    monkeypatch.setattr("atoll.common.links.rate_limit.time", clock)
    pace = RateLimit(8.0)  # 1 MB/s
    assert pace.slice_bytes(1 << 20) == 50_000
    for _ in range(4):
        pace.take(100_000)
    assert sum(waits) == pytest.approx(0.05 + 0.15 + 0.25, abs=0.2)
    assert waits == sorted(waits)


def test_printed_endpoint_does_not_show_the_pass(
    new_syncer: Callable[..., ScriptedSyncer],
) -> None:
    invite = new_syncer().invite
    endpoint = endpoint_of(invite)
    assert invite.pass_.seal not in f"{endpoint!r} {endpoint}"


def test_only_large_tiles_show_the_speed_of_a_link(rig: Rig) -> None:
    upload = TileUpload(LAYOUT, 0, PSEUDO_GRADIENT, lambda tile: FILES[tile])
    rig.transport.send_tiles(rig.own, upload, [2])
    assert rig.transport.up.meter.bytes_s == 0
    rig.transport.send_tiles(rig.own, upload, [0])
    assert rig.transport.up.meter.bytes_s > 0 == rig.transport.down.meter.bytes_s
