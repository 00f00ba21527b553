"""A whole run in a bucket of a real S3 server, with killed syncers and a frozen server."""

from __future__ import annotations

import hmac
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from hashlib import sha256
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from atoll.common.store import BucketFailed, listing
from atoll.common.store.places import check_store, store_at
from cli.served import atoll
from s3_server import KEYS, WEED, s3_server

GUEST = {"accessKey": "guest", "secretKey": "guest-secret"}
"""Like the policy in docs/reference/syncer.md: read the run, and write to site-b's folders."""
LIMIT_S = 240.0

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(900)]


@pytest.fixture
def server(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    """SeaweedFS with a bucket `runs`. Environment variables point to it."""
    if not WEED.exists():
        pytest.skip("needs the extra 's3-server'")
    actions = ["Read:runs", "List:runs", *(f"Write:runs/reef/{to}/site-b/*" for to in ("in", "up"))]
    guest = {"name": "guest", "credentials": [GUEST], "actions": actions}
    with s3_server(tmp_path / "s3", [guest]) as it:
        yield it


def wait(what: Callable[[], object], name: str, log: Path) -> Any:
    until_s = time.monotonic() + LIMIT_S
    while not (found := what()):
        assert time.monotonic() < until_s, f"{name} never came:\n{log.read_text()[-4000:]}"
        time.sleep(0.2)
    return found


def test_real_s3_server_passes_the_store_check(
    server: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    blobs = store_at("s3://runs/promises")
    check_store(blobs)
    for number in range(1100):  # more than one page of a listing
        assert blobs.create(f"log/{number:012d}", b"")
    names = blobs.names("log")
    assert names == [f"log/{number:012d}" for number in range(1100)]
    assert blobs.names("log", after=names[1049]) == names[1050:]
    blobs.delete(names)
    assert blobs.names("log") == []
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", GUEST["accessKey"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", GUEST["secretKey"])
    assert store_at("s3://runs/reef").create("in/site-b/1", b"its own")
    for name in ("in/site-a/1", "log/1"):
        with pytest.raises(BucketFailed, match="machine's credentials need"):
            store_at("s3://runs/reef").create(name, b"")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(BucketFailed, match="machine's credentials need"):
        store_at("s3://runs/promises").create("log/1", b"")


def put_oddly(key: str) -> None:
    """Write a file under a name that our own client refuses, with a request signed by hand."""
    host, path = os.environ["AWS_ENDPOINT_URL"].removeprefix("http://"), f"/runs/{quote(key)}"
    now, digest = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), sha256(b"x").hexdigest()
    headers = {"host": host, "x-amz-content-sha256": digest, "x-amz-date": now}
    lines, names = "".join(f"{k}:{v}\n" for k, v in headers.items()), ";".join(headers)
    request = sha256(f"PUT\n{path}\n\n{lines}\n{names}\n{digest}".encode()).hexdigest()
    scope, signature = f"{now[:8]}/us-east-1/s3/aws4_request", b"AWS4secret"
    for each in (*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{request}"):
        signature = hmac.digest(signature, each.encode(), "sha256")
    who = f"Credential=key/{scope},SignedHeaders={names},Signature={signature.hex()}"
    with closing(HTTPConnection(host)) as connection:
        connection.request(
            "PUT", path, b"x", headers | {"Authorization": f"AWS4-HMAC-SHA256 {who}"}
        )
        assert connection.getresponse().status == 200


def test_odd_names_only_hide_their_own_folder(
    server: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "PAGE", 5)
    blobs, odd = (
        store_at("s3://runs/reef"),
        ["a\tb", "\x01", "a%b", "a*b?#", "a\\b", "\u00e9", "a/"],
    )
    for number, name in enumerate(odd):
        put_oddly(f"reef/in/guest-{number}/{name}")
    for number in range(30):
        blobs.create(f"in/flood/a.0.{number:08}", b"")
    honest = {name: [f"in/{name}/a.0.00000001"] for name in (".any", "flood-2", "flood0", "site-z")}
    assert all(blobs.create(name, b"") for [name] in honest.values())
    found = listing.by_folder(blobs, "in")
    assert honest.items() <= found.items() and len(found["flood"]) < 10
    assert "in/site-z/a.0.00000001" in blobs.names("")


class Machines:
    """Processes that share nothing but the bucket."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, *command: object, keys: dict[str, str] = KEYS) -> None:
        with (self.home / f"{name}.log").open("ab") as log:
            words = [sys.executable, "-m", "atoll", *map(str, command)]
            env = dict(os.environ)
            env["AWS_ACCESS_KEY_ID"], env["AWS_SECRET_ACCESS_KEY"] = keys.values()
            self.processes[name] = subprocess.Popen(
                words, stdout=log, stderr=log, env=env, cwd=self.home
            )

    def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def log(self, name: str) -> str:
        path = self.home / f"{name}.log"
        return path.read_text() if path.exists() else ""


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    found = Machines(tmp_path)
    yield found
    for name in [*found.processes]:
        found.kill(name)


def test_run_in_a_bucket_survives_killed_syncers(
    server: subprocess.Popen[bytes], machines: Machines, tmp_path: Path
) -> None:
    made = atoll(
        "init", tmp_path / "reef", "--at", "s3://runs", "--learners", 3, "--tokens", 2_500_000
    )
    assert made.returncode == 0, made.stderr
    assert atoll("invite", tmp_path / "reef", "site-b").returncode == 0
    for number in range(3):
        shutil.copytree(tmp_path / "reef", tmp_path / f"machine-{number}")

    def sync(number: int, *options: str) -> None:
        folder = tmp_path / f"machine-{number}"
        machines.start(f"syncer-{number}", "syncer", folder / "reef.toml", *options)

    def learn(name: str) -> None:
        invite = tmp_path / "reef" / "site-b.invite" if name == "site-b" else "s3://runs/reef"
        where = ("--invite", invite, "--name", name, "--tapes", tmp_path / "tapes")
        keys = GUEST if name == "site-b" else KEYS
        machines.start(name, "learner", *where, "batch_size=8", keys=keys)

    def merged(share: int) -> Callable[[], bool]:
        return lambda: any(f"run {done}%" in machines.log("site-b") for done in range(share, 101))

    sync(0)
    sync(1, "--standby")
    learn("site-a")
    learn("site-b")
    learn("site-c")
    logs = tmp_path / "site-b.log"
    wait(merged(10), "the first merges", logs)
    put_oddly("reef/in/former-guest/a\tb")
    machines.kill("syncer-0")
    wait(merged(30), "merges under the standby", logs)
    sync(2, "--standby")
    os.kill(server.pid, signal.SIGSTOP)
    time.sleep(60.0)  # longer than anybody waits
    os.kill(server.pid, signal.SIGCONT)
    machines.kill("site-c")
    wait(merged(50), "merges after the store was frozen", logs)
    machines.kill("site-a")
    machines.kill("syncer-1")
    learn("site-a")
    for name in ("site-a", "site-b", "syncer-2"):  # they exit when the run is over
        assert machines.processes.pop(name).wait(LIMIT_S) == 0, machines.log(name)[-4000:]
    for number in range(3):
        shutil.copytree(
            tmp_path / f"machine-{number}" / "tapes", tmp_path / "tapes", dirs_exist_ok=True
        )
    verdict = json.loads(atoll("verify", tmp_path / "tapes", "--json").stdout)
    assert verdict["ok"], verdict
    exported = atoll("export", "s3://runs/reef", "--out", tmp_path / "model")
    assert exported.returncode == 0, exported.stderr
    assert (tmp_path / "model" / "model.safetensors").exists()
    assert atoll("export", "s3://runs/reef", "--out", "s3://runs/models/reef").returncode == 0
    assert "model.safetensors" in store_at("s3://runs/models/reef").names("")
    assert atoll("export", "s3://runs/reef", "--out", "s3://runs/models").returncode == 2, "taken"
    removed = atoll("down", tmp_path / "machine-0", "--discard")
    assert removed.returncode == 0 and "in/former-guest, where a file" in removed.stderr
    assert not (tmp_path / "machine-0").exists() and store_at("s3://runs/reef").names("") == []
