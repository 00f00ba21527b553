"""Refused requests and messages: status, code and reason. They change nothing."""

from __future__ import annotations

import gzip
import json
from collections.abc import Iterator
from contextlib import closing
from dataclasses import asdict, replace
from pathlib import Path

import pytest
import torch
from atoll.syncer.upload_memory import UploadBuffer
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import ClientConnection

import words
from atoll.access import AccessError
from atoll.access.passes import Role
from atoll.core.ids import Cut, CutId
from atoll.core.messages import News, Standing
from atoll.syncer.service import SyncerOptions, SyncerService
from atoll.syncer.transfers import CommitBody, check_sha
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.codecs import encode
from atoll.wire import WireError
from atoll.wire.frames import encode as frame_of
from atoll.wire.model_files import BASE, ModelFiles, model_files_in
from atoll.wire.protocol import LEARNER_HEADER, PROTOCOL
from syncer.client import (
    PART,
    ROOT,
    SECRET,
    Client,
    Http,
    Merger,
    Reply,
    begun,
    bytes_of,
    control_of,
    crc_of,
    layout_of,
    place,
    serving,
    settings_of,
    sha,
    thetas,
    until,
)


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SyncerService]:
    root = tmp_path_factory.mktemp("run")
    with serving(root, settings_of(M=1, hello_s=0.3), new=True) as running:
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


def used_bytes(http: Http) -> int:
    used: int = http.status()["contributions"]["used_bytes"]
    return used


def a_cut(client: Client, fragment: int = 0, **changes: object) -> Cut:
    cut = client.cut(None, fragment, 0, 0)
    return replace(cut, **changes)  # type: ignore[arg-type]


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
    observer.close()


@pytest.mark.parametrize("said", ["", "1", "0", "banana"])
def test_another_protocol_is_refused_with_both_named(http: Http, said: str) -> None:
    reply = http.ask("GET", f"{ROOT}/settings", headers={"Atoll-Protocol": said})
    assert (reply.status, reply.code) == (426, "protocol")
    assert f"speaks protocol {PROTOCOL}" in reply.plain["sentence"]
    assert http.ask("GET", ROOT.replace(f"v{PROTOCOL}", "v1") + "/settings").status == 426


def test_other_runs_and_unknown_paths_are_not_found(http: Http) -> None:
    other = http.ask("GET", "/atoll/v7/other/settings")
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
        assert received("adapter_config.json", {BASE: base}) == {BASE: kept}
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


def test_version_0_is_never_replaced(http: Http) -> None:
    before = http.ask("GET", f"{ROOT}/fragments/0").body
    body = bytes_of(thetas(layout_of(), seed=9)[0])
    http.put_parts(f"{ROOT}/initial/0", body)
    assert http.commit(f"{ROOT}/initial/0", "fp32", body).status == 202
    assert http.ask("GET", f"{ROOT}/fragments/0").body == before != body


def test_other_requests_wait_for_the_layout(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as fresh:
        http = Http(fresh.address.port)
        for method, path in (
            ("GET", "fragments/0"),
            ("GET", "control"),
            ("PUT", "contributions/a.1.1/0/parts/0"),
        ):
            reply = http.ask(method, f"{ROOT}/{path}", b"x" if method == "PUT" else None)
            assert (reply.status, reply.code) == (503, "starting")
            assert reply.headers["retry-after"] == "1"
        assert http.ask("GET", f"{ROOT}/layout").code == "no_layout"
        assert http.status()["phase"] == "starting"
        assert http.ask("GET", f"{ROOT}/settings").plain["layout"] == ""
        http.close()


# ---------------------------------------------------------------- contributions


def test_wrong_sizes_are_refused_before_memory_is_taken(http: Http, client: Client) -> None:
    cut = a_cut(client)
    right = bytes_of(encode("bf16", torch.zeros(128)))
    for body in (right[:-1], right + b"x", b"", b"x" * PART):
        reply = http.ask("PUT", f"{place(cut)}/parts/0", body, crc_of(body))
        assert (reply.status, reply.code) == (413, "size")
        assert used_bytes(http) == 0
    assert http.ask("PUT", f"{place(cut)}/parts/1", right, crc_of(right)).status == 404
    chunked = http.ask("PUT", f"{place(cut)}/parts/0", iter([right]), crc_of(right))
    assert (chunked.status, chunked.code) == (411, "length")
    assert used_bytes(http) == 0


def test_parts_are_idempotent_and_conflicts_are_named(http: Http, client: Client) -> None:
    cut = a_cut(client)
    body, other = (bytes_of(encode("bf16", torch.full((128,), v))) for v in (1.0, 2.0))
    bad = http.ask("PUT", f"{place(cut)}/parts/0", body, crc_of(other))
    assert (bad.status, bad.code) == (422, "checksum")
    assert http.ask("GET", f"{place(cut)}/parts").plain == {"parts": []}
    for _ in range(2):
        assert http.ask("PUT", f"{place(cut)}/parts/0", body, crc_of(body)).status == 204
    conflict = http.ask("PUT", f"{place(cut)}/parts/0", other, crc_of(other))
    assert (conflict.status, conflict.code) == (409, "conflict")
    assert http.ask("GET", f"{place(cut)}/parts").plain == {"parts": [0]}


def test_invalid_commits_are_refused(http: Http, client: Client) -> None:
    cut = a_cut(client)
    body = bytes_of(encode("bf16", torch.ones(128)))
    missing = http.commit(place(cut), "bf16", body, cut)
    assert (missing.status, missing.code) == (409, "missing")
    http.put_parts(place(cut), body)
    other = http.commit(place(cut), "bf16", body, replace(cut, fragment=1))
    assert (other.status, other.code) == (422, "malformed")
    assert http.commit(place(cut), "int8", body, cut).code == "malformed"
    size = http.commit(place(cut), "bf16", body + b"x", cut)
    assert (size.status, size.code) == (413, "size")
    begun = json.dumps({"codec": "bf16", "bytes": len(body), "sha256": sha(body)})[:-1].encode()
    good = begun + b', "cut": ' + json.dumps(asdict(cut)).encode() + b"}"
    bad = [b"", b"{}", b"[]", json.dumps({"cut": asdict(cut), "bytes": True}).encode()]
    bad += [begun + b', "%s": %s}' % (key, NESTED) for key in (b"cut", b"unknown")]
    for raw in (*bad, gzip.compress(good)):
        coding = {"Content-Encoding": "gzip" if raw.startswith(b"\x1f") else ""}
        reply = http.ask("POST", f"{place(cut)}/commit", raw, coding)
        assert (reply.status, reply.code) == (422, "malformed")
    wrong = {"codec": "bf16", "bytes": len(body), "sha256": "0" * 64, "cut": asdict(cut)}
    digest = http.ask("POST", f"{place(cut)}/commit", json.dumps(wrong).encode())
    assert (digest.status, digest.code) == (422, "checksum")
    assert http.ask("GET", f"{place(cut)}/parts").plain == {"parts": []}


def test_nan_in_a_contribution_is_refused_and_reported_to_the_learner(
    http: Http, client: Client
) -> None:
    client.train(1)
    cut = client.cut(None, 0, 0, client.tokens - 100)
    body = bytearray(bytes_of(encode("bf16", torch.ones(128))))
    body[6:8] = b"\x80\x7f"
    http.put_parts(place(cut), bytes(body))
    reply = http.commit(place(cut), "bf16", bytes(body), cut)
    assert (reply.status, reply.code) == (422, "non_finite")
    client.say(words.Announce(cut))
    assert client.expect(words.Dropped, cut=cut.id).code == "non_finite"
    assert http.status()["contributions"]["waiting"] == 0


def test_a_cut_that_cannot_be_merged_is_refused_with_the_syncers_reason(
    http: Http, client: Client
) -> None:
    client.train(1)
    cut = client.cut(None, 1, base=7, first_token=client.tokens - 100)
    reply = client.contribute(cut, torch.ones(128))
    assert (reply.status, reply.code) == (409, "unknown_base")
    assert client.expect(words.Dropped, cut=cut.id).code == "unknown_base"
    stranger = Cut(CutId("nobody", 1, 1), 0, 0, 0, 100, 1, 0, 1)
    body = bytes_of(encode("bf16", torch.ones(128)))
    part = http.ask("PUT", f"{place(stranger)}/parts/0", body, crc_of(body))
    assert (part.status, part.code) == (409, "life_over")


def test_cut_is_refused_if_a_newer_one_starts_during_its_check(
    service: SyncerService, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    older, newer = a_cut(client), a_cut(client)

    def check(parcel: UploadBuffer, body: CommitBody) -> None:
        part = bytes_of(encode("bf16", torch.ones(128)))
        with closing(Http(service.address.port)) as another:
            another.put_parts(place(newer), part)
        check_sha(parcel, body)

    monkeypatch.setattr("atoll.syncer.transfers.check_sha", check)
    reply = client.contribute(older, torch.ones(128))
    assert (reply.status, reply.code) == (409, "replaced")


def test_a_cut_that_was_merged_may_be_sent_and_committed_again(http: Http, client: Client) -> None:
    news = next(m for m in client.heard if isinstance(m, words.Published) and m.mine)
    mark = news.mine
    path = f"{ROOT}/contributions/{mark.learner}.{mark.incarnation}.{mark.cut}/{news.fragment}"
    assert http.ask("GET", f"{path}/parts").plain == {"parts": [0]}
    body = bytes_of(encode("bf16", torch.ones(128)))
    assert http.ask("PUT", f"{path}/parts/0", body, crc_of(body)).status == 204
    id = CutId(mark.learner, mark.incarnation, mark.cut)
    cut = Cut(id, news.fragment, 0, 0, 100, 1, 1, 1)
    assert http.commit(path, "bf16", body, cut).status == 202


def test_memory_for_contributions_is_limited_but_not_for_version_0(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(P=8, memory_bytes=1100), new=True) as small:
        client = begun(small.address.port, layout=layout_of(P=8))
        body = bytes_of(encode("bf16", torch.zeros(128)))
        replies = []
        for p in range(8):
            path = f"{ROOT}/contributions/a.{client.incarnation}.{p + 1}/{p}"
            replies.append(client.http.ask("PUT", f"{path}/parts/0", body, crc_of(body)))
            assert client.http.status()["contributions"]["used_bytes"] <= 1100
        assert [reply.status for reply in replies] == [204] * 2 + [503] * 6
        assert replies[-1].code == "share"
        assert replies[-1].headers["retry-after"] == "1"
        client.leave()


def test_waiting_contributions_make_room_for_others(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(P=8, memory_bytes=1100), new=True) as small:
        client = begun(small.address.port, layout=layout_of(P=8))
        client.train(1)
        body = bytes_of(encode("bf16", torch.zeros(128)))
        for p in range(8):
            cut = client.cut(None, p, 0, 0)
            path = f"{place(cut)}/parts/0"
            if client.http.ask("PUT", path, body, crc_of(body)).status == 503:
                assert client.http.ask("PUT", path, body, crc_of(body)).status == 204
            assert client.http.commit(place(cut), "bf16", body, cut).status == 202
        assert client.http.status()["contributions"]["waiting"] == 3
        client.leave()


# ---------------------------------------------------------------- downloads


def test_parts_of_a_download_belong_to_one_version(http: Http, client: Client) -> None:
    whole = http.ask("GET", f"{ROOT}/fragments/0")
    tag = whole.headers["etag"]
    part = http.ask(
        "GET", f"{ROOT}/fragments/0", headers={"Range": "bytes=100-299", "If-Match": tag}
    )
    assert part.status == 206
    assert part.headers["content-range"] == f"bytes 100-299/{len(whole.body)}"
    assert part.body == whole.body[100:300]
    tail = http.ask("GET", f"{ROOT}/fragments/0", headers={"Range": "bytes=500-"})
    assert tail.body == whole.body[500:]
    changed = http.ask(
        "GET", f"{ROOT}/fragments/0", headers={"Range": "bytes=0-9", "If-Match": '"other"'}
    )
    assert (changed.status, changed.code) == (412, "changed")
    beyond = http.ask("GET", f"{ROOT}/fragments/0", headers={"Range": "bytes=999999-"})
    assert (beyond.status, beyond.code) == (416, "range")


def test_unknown_base_is_refused(http: Http, client: Client) -> None:
    reply = http.ask("GET", f"{ROOT}/fragments/0?base=99")
    assert (reply.status, reply.code) == (409, "unknown_base")
    assert http.ask("GET", f"{ROOT}/fragments/0?base=x").status == 422
    newest = http.ask("GET", f"{ROOT}/fragments/0").headers["atoll-version"]
    nothing_new = http.ask("GET", f"{ROOT}/fragments/0?base={newest}")
    assert (nothing_new.status, nothing_new.body) == (200, b"")
    assert nothing_new.headers["atoll-form"] == "increments"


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
    return frame_of(Standing(name, "x", layout_of().fingerprint(), 1))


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


def test_connection_without_a_message_is_closed(service: SyncerService, client: Client) -> None:
    assert closed_by(service.address.port) == (1008, "hello: no message within 0.3 s")


def test_learner_with_another_layout_is_rejected_with_the_reason(
    service: SyncerService, client: Client
) -> None:
    other = Client(service.address.port, "z", layout=layout_of(rows=4))
    other.greet()
    rejected = other.expect(words.Rejected)
    assert (rejected.code, rejected.final) == ("layout", True)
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
    assert old.expect(words.Rejected).code == "replaced"
    with pytest.raises(ConnectionClosed):
        old.expect(words.Welcome)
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
