"""Refused requests and messages: status, code and reason. They change nothing."""

from __future__ import annotations

import gzip
import json
from collections.abc import Iterator
from contextlib import closing
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import ClientConnection

from atoll.common.protocol import AccessError, WireError
from atoll.common.protocol.constants import LEARNER_HEADER, PROTOCOL
from atoll.common.protocol.frames import encode as frame_of
from atoll.common.protocol.model_files import BASE_MODEL_KEY, ModelFiles
from atoll.common.protocol.passes import Role
from atoll.common.protocol.sanitize import model_files_in
from atoll.common.store.log.chain import tile_digest
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.core.messages import LearnerReport, News
from atoll.syncer.options import SyncerOptions
from atoll.syncer.service import SyncerService
from atoll.tensors import Layout, TensorSpec
from syncer.client import (
    LANE,
    ROOT,
    SECRET,
    Client,
    Http,
    Merger,
    Reply,
    begun,
    control_of,
    layout_of,
    place,
    serving,
    settings_of,
    thetas,
    until,
)
from tiled import files_of


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SyncerService]:
    root = tmp_path_factory.mktemp("run")
    # `client` says nothing during most tests, however long they take.
    settings = settings_of(M=1).with_table("protocol", silence_s=600.0)
    with serving(root, settings, new=True) as running:
        yield running


@pytest.fixture(scope="module")
def client(service: SyncerService) -> Iterator[Client]:
    made = begun(service.address.port)
    Merger(made).round()
    yield made
    made.leave()


@pytest.fixture
def http(service: SyncerService, client: Client) -> Iterator[Http]:
    made = Http(service.address.port)
    yield made
    made.close()


NESTED = b"[" * 30_000 + b"]" * 30_000
(ONES,), (TWOS,) = (
    files_of(layout_of().tiles[0], "bf16", torch.full((128,), v)) for v in (1.0, 2.0)
)


def used_bytes(http: Http) -> int:
    used: int = http.status()["uploads"]["used_bytes"]
    return used


def a_cut(client: Client, fragment: int = 0, **changes: object) -> PseudoGradient:
    pseudo_gradient = client.cut(None, fragment, 0, 0)
    return replace(pseudo_gradient, **changes)  # type: ignore[arg-type]


# ---------------------------------------------------------------- the door


@pytest.mark.parametrize(
    "path", ["/metrics", "/api/status", f"{ROOT}/settings", f"{ROOT}/control", "/nowhere"]
)
@pytest.mark.parametrize("header", ["", "Bearer " + "0" * 64, "Bearer", "Basic abc"])
def test_requests_without_a_pass_get_no_information(http: Http, path: str, header: str) -> None:
    reply = http.ask("GET", path, headers={"Authorization": header})
    assert (reply.status, reply.code) == (401, "unauthorized")
    assert reply.headers["www-authenticate"] == "Bearer"


def test_health_check_needs_no_pass(http: Http) -> None:
    reply = http.ask("GET", "/healthz", headers={"Authorization": "", "Atoll-Protocol": ""})
    assert (reply.status, reply.plain) == (200, {"ok": True})


def test_observer_can_only_read(service: SyncerService, client: Client) -> None:
    observer = Http(service.address.port, role=Role.OBSERVER)
    assert observer.ask("GET", f"{ROOT}/fragments/0").status == 200
    assert observer.ask("GET", "/metrics").status == 200
    reply = observer.ask("PUT", f"{ROOT}/layout", b"{}")
    assert (reply.status, reply.code) == (403, "role")
    assert observer.ask("GET", f"{ROOT}/control").status == 403
    assert observer.get(client.chain(0).full.files[0])
    assert observer.put_tile(place(a_cut(client)), 0, ONES).code == "role"
    assert observer.commit(place(a_cut(client)), [ONES]).code == "role"
    observer.close()


@pytest.mark.parametrize("said", ["", "1", "0", "banana"])
def test_another_protocol_is_refused_with_both_named(http: Http, said: str) -> None:
    reply = http.ask("GET", f"{ROOT}/settings", headers={"Atoll-Protocol": said})
    assert (reply.status, reply.code) == (426, "protocol")
    assert f"speaks protocol {PROTOCOL}" in reply.plain["sentence"]
    old_path = ROOT.replace(f"v{PROTOCOL}", "v1") + "/settings"
    assert http.ask("GET", old_path, headers={"Atoll-Protocol": said}).status == 426


def test_other_runs_and_unknown_paths_are_not_found(http: Http) -> None:
    other = http.ask("GET", "/atoll/v13/other/settings")
    assert (other.status, other.code) == (404, "run")
    unknown = http.ask("GET", f"{ROOT}/nothing")
    assert (unknown.status, unknown.code) == (404, "unknown_path")
    assert http.ask("GET", f"{ROOT}/fragments/9").status == 404
    assert http.ask("DELETE", f"{ROOT}/layout").status in (404, 405)


def test_listening_beyond_loopback_needs_tls(tmp_path: Path) -> None:
    options = SyncerOptions(tmp_path, SECRET, new=True)
    with pytest.raises(AccessError, match="without TLS"):
        SyncerService(settings_of(host="0.0.0.0"), options).start()
    assert not any(tmp_path.iterdir())


# ---------------------------------------------------------------- the model's files


def test_model_files_are_stored_once_and_need_plain_names(http: Http) -> None:
    path = f"{ROOT}/model-files"

    def bring(**texts: str) -> Reply:
        body = json.dumps({"texts": texts}).encode()
        return http.ask("PUT", path, body, {LEARNER_HEADER: "site-c"})

    for name in (
        "../config.json",
        "model.py",
        ".hidden.json",
        "weights.bin",
        "a/b.json",
        "modules.json",
    ):
        reply = bring(**{name: "{}"})
        assert (reply.status, reply.code) == (422, "malformed")
        assert name in reply.plain["sentence"]
    assert bring(**{f"{number}.json": "{}" for number in range(33)}).status == 422
    assert http.ask("GET", f"{ROOT}/settings").plain["conventions"] is None
    first = {"config.json": '{"id2label": {"0": "cat"}}'}
    assert bring(**first).status == 201
    assert bring(**{"config.json": "[2]"}).status == 200
    assert http.ask("GET", f"{ROOT}/settings").plain["conventions"] == {"label 0": "cat"}
    assert http.ask("GET", path).plain["texts"] == first
    other = bring(**{"config.json": '{"id2label": {"0": "dog"}}'})
    assert (other.status, other.code) == (409, "conventions")
    why = "label 0 is 'dog' at this site, but 'cat' in the run"
    assert why in other.plain["sentence"]
    until(lambda: f"can't join: site-c ({why}" in http.status()["degraded"], "a word of it")


def test_entries_with_code_are_removed_from_configurations() -> None:
    config = {"dim": 1, "auto_map": {"AutoModel": "evil--model.Evil"}, "sub": [{"auto_map": {}}]}
    body = json.dumps({"texts": {"config.json": json.dumps(config)}}).encode()
    assert json.loads(model_files_in(body).texts["config.json"]) == {"dim": 1, "sub": [{}]}
    kernel = {"attn_implementation": "evil/kernel", "_experts_implementation": "evil/kernel"}
    body = json.dumps({"texts": {"config.json": json.dumps(kernel)}}).encode()
    assert json.loads(model_files_in(body).texts["config.json"]) == {}
    hidden = r'{"auto\u005fmap": {}, "vocab_file": "/etc/passwd", "label2id": {"log_file": 0}}'
    body = json.dumps({"texts": {"config.json": hidden}}).encode()
    assert json.loads(model_files_in(body).texts["config.json"]) == {"label2id": {"log_file": 0}}
    with pytest.raises(WireError, match="the same name"):
        model_files_in(json.dumps({"names": {"a": "x", "b": "x"}}).encode())


def test_model_files_name_no_path_and_no_foreign_class() -> None:
    def received(name: str, content: object) -> object:
        body = json.dumps({"texts": {name: json.dumps(content)}}).encode()
        return json.loads(model_files_in(body).texts[name])

    known = {"pad_token": "/pad", "padding_side": "left", "legacy": True, "box": [0, 1]}
    paths = {"vocab": "key", "init_inputs": ["key"], "new": {"path": "key"}}
    for name in ("tokenizer_config.json", "Special_Tokens_Map.json", "sentence_bert_config.json"):
        assert received(name, known | paths) == known
    for base, kept in (("some/model", "some/model"), ("/home/key", None), ("a/../../b", None)):
        assert received("adapter_config.json", {BASE_MODEL_KEY: base}) == {BASE_MODEL_KEY: kept}
        assert model_files_in(json.dumps({"base": base}).encode()).base == (kept or "")
    pooling = "sentence_transformers.models.Pooling"
    assert received("modules.json", [{"type": pooling, "path": "1_Pooling"}])
    for name, content in (
        ("tokenizer.json", {"model": {"vocab": "key"}}),
        ("tokenizer.json", {"model": {"merges": "key"}}),
        ("Modules.json", [{"type": "evil.Pooling", "path": ""}]),
        ("modules.json", [{"type": pooling, "path": "../other"}]),
    ):
        with pytest.raises(WireError, match="is invalid"):
            received(name, content)
    with pytest.raises(WireError, match="invalid name"):
        model_files_in(json.dumps({"folders": {"a": ".."}}).encode())


def test_conventions_are_what_two_sites_can_disagree_about() -> None:
    texts = {
        "config.json": {"architectures": ["Net"], "id2label": {"0": "cat", "1": "LABEL_1"}},
        "adapter_config.json": {"lora_alpha": 16},
        "tokenizer.json": {
            "model": {"vocab": {"a": 0, "b": 1}},
            "added_tokens": [{"id": 2, "content": "<user>", "special": True}],
        },
    }
    files = ModelFiles({name: json.dumps(each) for name, each in texts.items()})
    found = files.conventions
    assert found.pop("the vocabulary").startswith("2 tokens, digest ")
    assert found == {"token 2": "<user>", "label 0": "cat", "lora_alpha": "16"}
    assert ModelFiles({"config.json": "[]", "tokenizer.json": "{"}).conventions == {}


# ---------------------------------------------------------------- layout and version 0


def test_another_layout_is_refused_with_the_first_difference(
    http: Http,
) -> None:
    specs = [TensorSpec("t0", (8, 16), "matrix"), TensorSpec("t1", (8, 17), "matrix")]
    other = Layout.from_specs(specs, 2)
    body, who = json.dumps(other.to_dict()).encode(), {LEARNER_HEADER: "site-b"}
    reply = http.ask("PUT", f"{ROOT}/layout", body, who)
    assert (reply.status, reply.code) == (409, "layout")
    until(lambda: "can't join: site-b (" in http.status()["degraded"], "a word of it")
    assert "t1 has shape" in reply.plain["sentence"]
    assert http.ask("GET", f"{ROOT}/layout").plain == layout_of().to_dict()
    same = http.ask("PUT", f"{ROOT}/layout", json.dumps(layout_of().to_dict()).encode())
    assert same.status == 200


@pytest.mark.parametrize(
    "body", [b"", b"{}", b"[1]", b"\xff", b'{"strategy": 3}', b'{"x":' + NESTED + b"}"]
)
def test_invalid_layout_is_malformed(http: Http, body: bytes) -> None:
    reply = http.ask("PUT", f"{ROOT}/layout", body)
    assert (reply.status, reply.code) == (422, "malformed")


def test_version_0_is_never_replaced(http: Http, client: Client) -> None:
    before = client.model()
    files = files_of(client.layout.tiles[0], "fp32", thetas(client.layout, seed=9)[0])
    http.put_tiles(f"{ROOT}/initial/0", files)
    assert http.commit(f"{ROOT}/initial/0", files).is_committed
    assert client.model() == before


def test_other_requests_wait_for_the_layout(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as fresh:
        http = Http(fresh.address.port)
        for method, path in (
            ("GET", "fragments/0"),
            ("GET", "control"),
            ("POST", "pseudo-gradients/a.1.1/0/commit"),
        ):
            reply = http.ask(method, f"{ROOT}/{path}", b"x" if method == "POST" else None)
            assert (reply.status, reply.code) == (503, "starting")
            assert reply.headers["retry-after"] == "1"
        assert http.ask("GET", f"{ROOT}/layout").code == "no_layout"
        assert http.status()["phase"] == "starting"
        assert http.ask("GET", f"{ROOT}/settings").plain["layout"] == ""
        http.close()


# ---------------------------------------------------------------- pseudo-gradients


def test_wrong_sizes_are_refused_before_memory_is_taken(http: Http, client: Client) -> None:
    pseudo_gradient = a_cut(client)
    for body in (ONES[:-1], ONES + b"x", b"", b"x" * (4 << 20)):
        reply = http.put_tile(place(pseudo_gradient), 0, body)
        assert (reply.status, reply.code) == (413, "size")
        assert used_bytes(http) == 0
    assert http.put_tile(place(pseudo_gradient), 1, ONES).status == 404
    chunked = http.ask("PUT", f"{LANE}{place(pseudo_gradient)}/0", iter([ONES]))
    assert (chunked.status, chunked.code) == (411, "length")
    assert used_bytes(http) == 0


def test_tile_is_written_once_unless_it_was_damaged(http: Http, client: Client) -> None:
    pseudo_gradient = a_cut(client, base=7)
    http.put_tiles(place(pseudo_gradient), [TWOS])
    assert http.commit(place(pseudo_gradient), [ONES], pseudo_gradient).plain["missing"] == [0]
    for body in (ONES, ONES, TWOS):
        assert http.put_tile(place(pseudo_gradient), 0, body).status == 204
    assert http.commit(place(pseudo_gradient), [ONES], pseudo_gradient).code == "unknown_base", (
        "it reached the core"
    )


def test_invalid_commits_are_refused(http: Http, client: Client) -> None:
    pseudo_gradient = a_cut(client)
    assert http.commit(place(pseudo_gradient), [ONES], pseudo_gradient).plain["missing"] == [0]
    http.put_tiles(place(pseudo_gradient), [ONES])
    for files, said in (
        ([ONES], replace(pseudo_gradient, fragment=1)),
        ([ONES], None),
        ([ONES] * 2, pseudo_gradient),
    ):
        other = http.commit(place(pseudo_gradient), files, said)
        assert (other.status, other.code) == (422, "malformed")
    assert http.commit(place(pseudo_gradient), [ONES] * 2000, pseudo_gradient).code == "size"
    begun = json.dumps({"tiles": [tile_digest(ONES)]})[:-1].encode()
    good = begun + b', "pseudo_gradient": ' + json.dumps(asdict(pseudo_gradient)).encode() + b"}"
    bad = [
        b"",
        b"{}",
        b"[]",
        json.dumps({"pseudo_gradient": asdict(pseudo_gradient), "tiles": True}).encode(),
    ]
    bad += [begun + b', "%s": %s}' % (key, NESTED) for key in (b"pseudo_gradient", b"unknown")]
    for raw in (*bad, gzip.compress(good)):
        coding = {"Content-Encoding": "gzip" if raw.startswith(b"\x1f") else ""}
        reply = http.ask("POST", f"{place(pseudo_gradient)}/commit", raw, coding)
        assert (reply.status, reply.code) == (422, "malformed")


def test_nan_in_a_pseudo_gradient_is_refused_and_reported_to_the_learner(
    http: Http, client: Client
) -> None:
    client.train(1)
    pseudo_gradient = client.cut(None, 0, 0, client.tokens - 100)
    files = [ONES[:14] + b"\x80\x7f" + ONES[16:]]
    http.put_tiles(place(pseudo_gradient), files)
    reply = http.commit(place(pseudo_gradient), files, pseudo_gradient)
    assert (reply.status, reply.code) == (422, "non_finite")
    client.announce(pseudo_gradient)
    assert client.await_fate(pseudo_gradient).code == "non_finite"
    assert http.status()["uploads"]["waiting"] == 0


def test_a_pseudo_gradient_that_cannot_be_merged_is_refused_with_the_syncers_reason(
    http: Http, client: Client
) -> None:
    client.train(1)
    pseudo_gradient = client.cut(None, 1, base=7, first_token=client.tokens - 100)
    reply = client.contribute(pseudo_gradient, torch.ones(128))
    assert (reply.status, reply.code) == (409, "unknown_base")
    assert client.await_fate(pseudo_gradient).code == "unknown_base"
    stranger = PseudoGradient(PseudoGradientId("nobody", 1, 1), 0, 0, 0, 100, 1, 0, 1)
    tile = http.put_tile(place(stranger), 0, ONES)
    assert (tile.status, tile.code) == (409, "life_over")


def test_pseudo_gradient_is_refused_if_a_newer_one_starts_during_its_check(
    service: SyncerService, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    older, newer = a_cut(client), a_cut(client)

    check = service.driver.mergers.check

    def check_slowly(*arguments: Any) -> object:
        found = check(*arguments)
        with closing(Http(service.address.port)) as another:
            another.put_tiles(place(newer), [ONES])
        return found

    monkeypatch.setattr(service.driver.mergers, "check", check_slowly)
    reply = client.contribute(older, torch.ones(128))
    assert (reply.status, reply.code) == (409, "replaced")


def test_a_pseudo_gradient_that_was_merged_may_be_sent_and_committed_again(
    http: Http, client: Client
) -> None:
    news = next(news for news in client.fragments.values() if news.merged_number)
    id = PseudoGradientId(client.name, client.incarnation, news.merged_number)
    path = f"{ROOT}/pseudo-gradients/{id}/{news.fragment}"
    assert http.put_tile(path, 0, ONES).status == 204
    pseudo_gradient = PseudoGradient(id, news.fragment, 0, 0, 100, 1, 1, 1)
    assert http.commit(path, [ONES], pseudo_gradient).is_committed


def test_memory_for_pseudo_gradients_is_limited_but_not_for_version_0(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(P=8, memory_bytes=2200), new=True) as small:
        client = begun(small.address.port, layout=layout_of(P=8))
        replies = []
        for p in range(8):
            path = f"{ROOT}/pseudo-gradients/a.{client.incarnation}.{p + 1}/{p}"
            replies.append(client.http.put_tile(path, 0, ONES))
            assert client.http.status()["uploads"]["used_bytes"] <= 2200
        assert [reply.status for reply in replies] == [204] * 2 + [503] * 6
        assert replies[-1].code == "share"
        assert replies[-1].headers["retry-after"] == "1"
        client.leave()


def test_waiting_pseudo_gradients_make_room_for_others(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(P=8, memory_bytes=2200), new=True) as small:
        client = begun(small.address.port, layout=layout_of(P=8))
        client.train(1)
        for p in range(8):
            pseudo_gradient = client.cut(None, p, 0, 0)
            if client.http.put_tile(place(pseudo_gradient), 0, ONES).status == 503:
                assert client.http.put_tile(place(pseudo_gradient), 0, ONES).status == 204
            assert client.http.commit(place(pseudo_gradient), [ONES], pseudo_gradient).is_committed
        assert client.http.status()["uploads"]["waiting"] == 4
        client.leave()


# ---------------------------------------------------------------- downloads


def test_only_files_of_versions_in_the_log_are_served(http: Http, client: Client) -> None:
    name = client.chain(0).full.name
    for path, status in (
        (f"{name}.0000", 200),
        (f"{name}.spare0", 200),
        (f"{name}.folded0000", 200),
        (f"{name}.0001", 410),
        (f"{name}.folded0001", 404),
        ("f/00/00000000-0001-999999.all.0000", 410),
        ("f/09/00000000-0001-000001.all.0000", 404),
        ("log/000000000001", 404),
        (f"{name}.0000/../../../log/000000000001", 404),
    ):
        assert http.ask("GET", f"{LANE}{ROOT}/{path}").status == status, path


def test_unknown_base_is_refused(http: Http, client: Client) -> None:
    reply = http.ask("GET", f"{ROOT}/fragments/0?base=99")
    assert (reply.status, reply.code) == (409, "unknown_base")
    assert http.ask("GET", f"{ROOT}/fragments/0?base=x").status == 422
    assert client.chain(0, client.chain(0).version).increments == ()


# ---------------------------------------------------------------- control


def closed_by(port: int, *frames: str | bytes) -> tuple[int, str]:
    def read_all(socket: ClientConnection) -> None:
        for frame in frames:
            socket.send(frame)
        while True:
            socket.recv(timeout=10)

    with control_of(port) as socket:
        with pytest.raises(ConnectionClosed) as closed:
            read_all(socket)
        assert closed.value.rcvd is not None
        return closed.value.rcvd.code, closed.value.rcvd.reason


def standing_of(name: str) -> str:
    return frame_of(LearnerReport(name, "x", layout_of().fingerprint(), 1))


@pytest.mark.parametrize(
    ("frames", "code"),
    [
        (["nonsense"], "malformed"),
        (["[]"], "malformed"),
        (['{"learner":"a"}'], "malformed"),
        ([frame_of(News(1, 1, "a", "x", 1, "training"))], "malformed"),
        ([b"\x00\x01"], "malformed"),
        ([standing_of("d"), standing_of("e")], "foreign"),
    ],
)
def test_invalid_frames_close_the_connection_with_the_reason(
    service: SyncerService, client: Client, frames: list[str | bytes], code: str
) -> None:
    closed, reason = closed_by(service.address.port, *frames)
    assert closed == 1008
    assert reason.split(":")[0] == code


def test_connection_without_a_message_is_closed(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(hello_s=0.3), new=True) as impatient:
        client = Client(impatient.address.port)
        with closing(client.http):
            client.bring_layout()
        assert closed_by(client.port) == (1008, "hello: no message within 0.3 s")


def test_learner_with_another_layout_is_rejected_with_the_reason(
    service: SyncerService, client: Client
) -> None:
    other = Client(service.address.port, "z", layout=layout_of(rows=4))
    other.greet()
    rejected = other.await_refusal()
    assert (rejected.refused, rejected.final) == ("layout", True)
    other.close()


def test_control_socket_needs_a_pass_too(service: SyncerService, client: Client) -> None:
    with (
        pytest.raises(InvalidStatus) as refused,
        control_of(service.address.port, Authorization="Bearer nothing"),
    ):
        pass
    assert refused.value.response.status_code == 401


def test_binary_handshake_is_refused(http: Http, client: Client) -> None:
    upgrade = {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Version": "13"}
    reply = http.ask("GET", f"{ROOT}/control", None, {**upgrade, "Sec-WebSocket-Key": "\x80" * 24})
    assert (reply.status, reply.code) == (400, "malformed")


def test_newer_process_replaces_the_older_one(service: SyncerService, client: Client) -> None:
    old = Client(service.address.port, "r", "first")
    old.hello()
    new = Client(service.address.port, "r", "second")
    assert new.hello().incarnation > old.incarnation
    assert old.await_refusal().refused == "replaced"
    with pytest.raises(ConnectionClosed):
        old.await_welcome()
    old.close()
    until(lambda: new.http.status()["learners"]["r"]["connected"], "the newer one stays")
    new.leave()


def test_refusals_are_counted(http: Http, client: Client) -> None:
    http.ask("GET", f"{ROOT}/nothing", headers={"Authorization": ""})
    metrics = http.ask("GET", "/metrics").body.decode()
    assert 'atoll_refused_total{code="unauthorized"}' in metrics
    assert 'atoll_learner_step{learner="a"}' in metrics
    assert "atoll_merge_seconds_count" in metrics
    assert f'atoll_health{{state="{http.status()["health"]["state"]}"}} 1.0' in metrics
