"""Limits of passes, of memory for uploads, and of costs."""

from __future__ import annotations

import json
import resource
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from select import select
from types import SimpleNamespace

import pytest
import torch

from atoll.common.protocol import frames
from atoll.common.protocol.constants import (
    LAYOUT,
    LAYOUT_BYTES,
    MODEL_FILES,
)
from atoll.common.protocol.passes import Role, issue
from atoll.core.ids import PseudoGradientId
from atoll.core.messages import LearnerReport
from atoll.core.reasons import ENDED, Reason
from atoll.core.syncer.core import SyncerCore
from atoll.syncer import Refusal, allowance, notes
from atoll.syncer.api.model_handlers import LARGE_BODIES
from atoll.syncer.global_parameters import GlobalParameters
from atoll.syncer.notes import LONGEST_LINE, MAX_LINES
from atoll.syncer.open_run import OpenRun
from atoll.syncer.uploads import Uploads
from syncer.client import (
    LANE,
    ROOT,
    SECRET,
    Client,
    Http,
    Merger,
    Reply,
    announce,
    begun,
    is_closed,
    layout_of,
    serving,
    settings_of,
    until,
)

TILE = layout_of().tiles[0][0].file_bytes("bf16")
"""The size of a pseudo-gradient of `layout_of()`, which has a single tile."""


def uploads_of(limit_bytes: int) -> Uploads:
    return Uploads(limit_bytes, lambda _: None)


def test_pass_limits_name_and_tokens(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port)
        Merger(client).round()
        client.train(1)
        pseudo_gradient = client.cut(None, 0, 1, 0)
        place = f"{ROOT}/pseudo-gradients/{pseudo_gradient.id}/0"
        guest = Http(service.address.port, name="guest")
        files = client.files(pseudo_gradient, torch.zeros(128))
        assert guest.put_tile(place, 0, files[0]).code == "name"
        assert guest.commit(place, files, pseudo_gradient).code == "name"
        guest.close()
        poor = Http(service.address.port, tokens=1)
        poor.put_tiles(place, files)
        reply = poor.commit(place, files, pseudo_gradient)
        assert (reply.status, reply.code) == (422, "miscounted")
        assert "its invite allows 1" in reply.plain["sentence"]
        until(lambda: "no work is being merged" in client.http.status()["degraded"], "a word of it")
        poor.close()
        client.leave()


@contextmanager
def refused_with(code: str) -> Iterator[None]:
    with pytest.raises(Refusal) as refused:
        yield
    assert refused.value.code == code


def test_unfinished_uploads_of_one_learner_leave_room_for_others() -> None:
    memory = uploads_of(1000)
    memory.open((PseudoGradientId("a", 1, 1), 0), 400)
    with refused_with("share"):
        memory.open((PseudoGradientId("a", 1, 1), 1), 400)
    memory.open((PseudoGradientId("b", 1, 1), 1), 400)
    with refused_with("memory"):
        memory.open((PseudoGradientId("c", 1, 1), 1), 400)
    uploads_of(1000).open((PseudoGradientId("a", 1, 1), 0), 900)  # a single large one is no crime


def test_run_ends_at_its_cost_limit(tmp_path: Path) -> None:
    settings = settings_of(price_per_gb=1e6, max_cost=0.5)
    with serving(tmp_path, settings, new=True) as service:
        client = begun(service.address.port)
        Merger(client).round()
        client.download(0)
        ended = client.await_phase(ENDED)
        assert "its cost" in ended.why and "max_cost = 0.5" in ended.why
        assert client.http.status()["cost"] >= 0.5
        client.leave()


def test_huge_token_counts_do_not_break_the_status(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        merger = Merger(begun(service.address.port))
        merger.round()
        state = service.driver.run.state
        # As after two thousand rounds of somebody who is alone, and claims 2**53 tokens in each.
        state.trained_tokens = 2**64 - 1
        for fragment in state.fragments:
            fragment.merged_tokens = 2**64 - 1
        for _ in range(3):
            merger.round()
        assert merger.client.http.ask("GET", "/api/status").status == 200
        merger.client.leave()


def test_announced_but_unsent_tiles_leave_room_for_others(
    tmp_path: Path,
) -> None:
    with (
        serving(tmp_path, settings_of(memory_bytes=3 * TILE), new=True) as service,
        ExitStack() as s,
    ):
        port = service.address.port
        merger = Merger(begun(port))
        guest = Client(port, "guest")
        put = f"PUT {LANE}{ROOT}/pseudo-gradients/guest.{guest.hello().incarnation}.1"
        silent = [s.enter_context(announce(port, f"{put}/0/0", TILE)) for _ in range(5)]
        until(lambda: len(select(silent, [], [], 0)[0]) == 4, "that a tile takes its memory once")
        s.enter_context(announce(port, f"{put}/1/0", TILE))
        until(lambda: service.counts.refused.get("share"), "that it gets no more")
        merger.round()
        guest.close()
        merger.client.leave()


@pytest.mark.skipif(not Path("/proc/self/statm").exists(), reason="needs Linux")
@pytest.mark.parametrize("what", [LAYOUT, MODEL_FILES])
def test_memory_for_large_bodies_is_limited(tmp_path: Path, what: str) -> None:
    with serving(tmp_path, settings_of(), new=True) as service, ExitStack() as s:
        port, role = service.address.port, Role.TRUSTED  # a guest's large body isn't even read
        before = resident_bytes()
        for _ in range(8):
            s.enter_context(announce(port, f"PUT {ROOT}/{what}", LAYOUT_BYTES, "site", role))
        until(lambda: service.counts.refused.get("busy", 0) == 7, "the refusals")
        for n in range(8):
            s.enter_context(announce(port, f"PUT {ROOT}/{what}", LAYOUT_BYTES, f"site-{n}", role))
        num_refused = 7 + 9 - LARGE_BODIES
        until(lambda: service.counts.refused.get("busy", 0) == num_refused, "the refusals")
        assert resident_bytes() < before + LAYOUT_BYTES


def test_layout_far_larger_than_that_of_the_run_is_not_even_read(tmp_path: Path) -> None:
    """Reading one of 64 MB took a minute, in which nothing was merged."""
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port)
        reply = client.http.ask("PUT", f"{ROOT}/{LAYOUT}", b"not even JSON" * 10_000)
        assert (reply.status, reply.code) == (409, "layout")
        client.leave()


def test_log_is_limited(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A learner whose every message is refused with another text must not fill the disk."""
    clock = SimpleNamespace(monotonic=lambda: 0.0)  # a real minute could end among the messages
    monkeypatch.setattr(notes, "time", clock)
    caplog.set_level("INFO", "atoll.syncer")
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port)
        driver = service.driver
        for n in range(2 * MAX_LINES):
            driver.context.notes.refused("guest", Reason("layout", f"{n}" + 2000 * "x"))
        assert MAX_LINES - 10 < len(caplog.messages) < MAX_LINES + 10
        assert "more than 300 messages in a minute" in caplog.text
        assert max(map(len, caplog.messages)) <= LONGEST_LINE
        clock.monotonic = lambda: 60.0
        driver.context.notes.refused("guest", Reason("layout", "a minute later"))
        assert "a minute later" in caplog.text
        client.leave()


def test_site_with_unusable_work_is_shown_for_a_minute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(notes, "time", clock)
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port, "x")
        service.driver.context.notes.blame("x", Reason("outlier", "it is out of line"))
        until(lambda: "out of line" in client.http.status()["degraded"], "the warning")
        clock.monotonic = lambda: 61.0
        until(lambda: not client.http.status()["degraded"], "its end")
        client.leave()


def test_invite_for_one_site_cannot_report_a_loss(tmp_path: Path) -> None:
    """After a false one, the status would tell the operator to roll back."""
    with serving(tmp_path, settings_of(), new=True) as service:
        for name, role, status in [("site-b", Role.LEARNER, 403), ("boss", Role.OPERATOR, 202)]:
            http = Http(service.address.port, name=name, role=role)
            assert http.ask("POST", f"{ROOT}/evaluation?loss=0.001").status == status
            http.close()


def test_oldest_connection_of_a_guest_makes_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(allowance, "MAX_CONNECTIONS", 3)
    with serving(tmp_path, settings_of(), new=True) as service, ExitStack() as stack:
        other, oldest, *newer = (Http(service.address.port, name=name) for name in "yxxxx")
        for each in (other, oldest, *newer):
            stack.callback(each.close)
            assert each.status()
        with pytest.raises(ConnectionError):
            oldest.status()
        assert all(each.status() for each in (other, *newer))


def test_guest_that_asks_too_much_is_refused_and_others_are_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(allowance, "COSTLY_S", 1.0)
    with serving(tmp_path, settings_of(), new=True) as service, ExitStack() as stack:
        merger = Merger(begun(service.address.port))
        for _ in range(30):
            stack.enter_context(announce(service.address.port, "GET /metrics", 0, "guest"))
        until(lambda: service.counts.refused.get("rate"), "a refusal")
        merger.round()
        merger.client.leave()


def test_all_names_of_an_invite_have_one_share_of_the_memory() -> None:
    memory = uploads_of(200)
    memory.open((PseudoGradientId("gpu-1", 1, 1), 0), 30, "gpu-*")
    with refused_with("share"):
        memory.open((PseudoGradientId("gpu-2", 2, 1), 0), 30, "gpu-*")
    memory.drop_unfinished("gpu-*")
    assert memory.used_bytes == 0


def test_revoked_guest_cannot_keep_memory_by_sending_slowly(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        port, memory = service.address.port, service.driver.uploads
        client, operator = begun(port, "x"), Http(port, role=Role.OPERATOR)
        put = f"PUT {LANE}{ROOT}/pseudo-gradients/x.{client.incarnation}.1/0/0"
        with closing(client), closing(operator), announce(port, put, TILE, "x") as slow:
            until(lambda: memory.sizes()["arriving"], "that it has memory")
            operator.ask("POST", f"{ROOT}/revoke?name=x")
            until(lambda: not memory.sizes()["arriving"], "that its upload is dropped")
            assert is_closed(slow) and memory.used_bytes == 0


def test_pattern_does_not_cover_a_learner_with_another_invite(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        port = service.address.port
        own, guest = begun(port, "gpu-own"), Http(port, name="gpu-*")
        mine = Client(port, "gpu-1", pass_=issue(SECRET, "gpu-*"))
        mine.hello()
        with closing(own), closing(guest), closing(mine):
            for each, status in [(own, 503), (mine, 204)]:
                pseudo_gradient = each.cut(None, 0, 0, 0)
                (file,) = each.files(pseudo_gradient, torch.zeros(128))
                assert (
                    guest.put_tile(
                        f"{ROOT}/pseudo-gradients/{pseudo_gradient.id}/0", 0, file
                    ).status
                    == status
                )


def test_pattern_does_not_cover_version_0_of_a_learner_with_another_invite(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        own = Client(service.address.port, "gpu-own")
        own.bring_layout()
        own.hello()
        own.await_initialise()
        with closing(own), closing(Http(own.port, name="gpu-*")) as guest:
            assert guest.put_tile(f"{ROOT}/initial/0", 0, b"x").code == "other_invite"


def test_learner_counts_towards_its_invite_before_its_join_is_on_disk() -> None:
    layout, settings = layout_of(), settings_of()
    core = SyncerCore(settings.protocol, replace(settings.run, layout=layout.fingerprint()), 1)
    run = OpenRun(core, GlobalParameters(layout, settings), time.monotonic)
    run.core.handle(0.0, LearnerReport("gpu-1", "p", layout.fingerprint(), 1))
    assert run.names_in_use() == ["gpu-1"]


def test_role_in_the_invite_decides_who_is_a_guest(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        begun(service.address.port).leave()
        for name, role in [("x", Role.LEARNER), ("b", Role.TRUSTED)]:
            client = Client(service.address.port, name, pass_=issue(SECRET, name, role, tokens=7))
            client.hello()
            client.leave()
        assert service.driver.run.state.guests == {"x": 7}


def test_guest_cannot_add_files_to_the_export_of_a_running_model(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        client, guest = begun(service.address.port), Http(service.address.port, name="x")
        path, files = f"{ROOT}/{MODEL_FILES}", json.dumps({"texts": {"config.json": "{}"}})
        assert guest.ask("PUT", path, files).status == 200
        assert client.http.ask("PUT", path, files).status == 201
        assert guest.ask("PUT", path, b"not even JSON" * 10_000).status == 200, "it isn't read"
        guest.close()
        client.leave()


def resident_bytes() -> int:
    return resource.getpagesize() * int(Path("/proc/self/statm").read_text().split()[1])


@pytest.mark.slow
def test_guest_can_send_large_tiles_and_many_messages(tmp_path: Path) -> None:
    """Much more than a connection has room for at first."""
    layout = layout_of(rows=100_000)
    with serving(tmp_path, settings_of(), new=True) as service:
        trusted = begun(service.address.port, layout=layout)
        guest = Client(service.address.port, "guest", layout=layout, pass_=issue(SECRET, "guest"))
        guest.hello()
        for _ in range(25):
            guest.socket.send(frames.encode(guest.standing) + " " * 50_000)
        guest.train(1)
        pseudo_gradient = guest.cut(None, 0, 0, 0)
        assert guest.contribute(pseudo_gradient, torch.ones(layout.fragments[0].numel)).is_committed
        trusted.leave()
        guest.leave()


def test_uploads_with_falling_numbers_do_not_pile_up() -> None:
    memory = uploads_of(1 << 20)
    for number in (9, 8):
        memory.open((PseudoGradientId("guest", 1, number), 0), 10)
    with refused_with("replaced"):
        memory.open((PseudoGradientId("guest", 1, 7), 0), 10)


def test_guests_share_one_limit_and_make_way_for_trusted_work() -> None:
    memory = uploads_of(1000)
    for guest in "xy":
        memory.open((PseudoGradientId(guest, 1, 1), 0), 250, guest)
    with refused_with("share"):
        memory.open((PseudoGradientId("z", 1, 1), 0), 250, "z")
    memory.find((PseudoGradientId("x", 1, 1), 0)).sealed = True  # the core has it, so it stays
    for name in "abc":
        memory.open((PseudoGradientId(name, 1, 1), 0), 250)
    assert memory.find((PseudoGradientId("x", 1, 1), 0)) and not memory.find(
        (PseudoGradientId("y", 1, 1), 0)
    )


def test_guest_that_comes_first_does_not_describe_the_model(tmp_path: Path) -> None:
    def put(http: Http, what: str, plain: object) -> Reply:
        return http.ask("PUT", f"{ROOT}/{what}", json.dumps(plain).encode())

    bad_files = {"texts": {"config.json": "{}"}, "names": {"t0": "t1", "t1": "t0"}}
    with serving(tmp_path, settings_of(), new=True) as service:
        port = service.address.port
        with closing(Http(port, name="guest")) as guest, closing(Http(port)) as owner:
            put(guest, MODEL_FILES, bad_files)
            waits = put(guest, LAYOUT, layout_of(rows=3).to_dict())
            assert (waits.status, waits.code) == (503, "guest_first")
            assert put(owner, LAYOUT, layout_of().to_dict()).status == 201
            put(guest, MODEL_FILES, bad_files)
            assert put(guest, LAYOUT, layout_of().to_dict()).status == 200
            saved = owner.ask("GET", f"{ROOT}/{MODEL_FILES}").plain
            assert not saved["texts"] and not saved["names"]
