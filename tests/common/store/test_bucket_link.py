"""A bucket behind a link that is slow, stalled or down, with the real client."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from atoll.common.store import BucketFailed, bucket
from atoll.common.store.bucket import BucketBlobs

pytestmark = pytest.mark.slow

STALL_S = 1.0
PIECE, NUM_PIECES = 1000, 30
BODY = bytes(PIECE * NUM_PIECES)


class Server(BaseHTTPRequestHandler):
    """The bucket's name says how it behaves. `slow` needs 1.5 * `STALL_S` for a file."""

    def do_GET(self) -> None:
        if self.is_broken():
            return
        if self.path.endswith("new"):
            self.answer(404)
            return
        self.answer(200, len(BODY))
        for _ in range(NUM_PIECES):
            self.wfile.write(bytes(PIECE))
            time.sleep(1.5 * STALL_S / NUM_PIECES)

    def do_PUT(self) -> None:
        for _ in range(int(self.headers["Content-Length"]) // PIECE):
            self.rfile.read(PIECE)
            time.sleep(1.5 * STALL_S / NUM_PIECES)
        if not self.is_broken():
            with suppress(OSError):  # the client has given up
                self.answer(200)

    def is_broken(self) -> bool:
        name = self.path[1:].replace("?", "/").partition("/")[0]
        if name == "frozen":
            self.rfile.read()  # until the client hangs up
        elif name.isdigit():
            self.answer(int(name))
        return name != "slow"

    def answer(self, status: int, length: int = 0) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(length))
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", self.date_time_string(0))
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture(autouse=True)
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    pytest.importorskip("obstore", reason="needs the extra 'bucket'")
    with ThreadingHTTPServer(("127.0.0.1", 0), Server) as it:
        threading.Thread(target=it.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{it.server_port}")
        monkeypatch.setenv("AWS_SKIP_SIGNATURE", "true")
        monkeypatch.setattr(bucket, "STALL_S", STALL_S)
        monkeypatch.setattr(bucket, "RETRY_S", 0.0)
        yield
        it.shutdown()


def test_slow_transfers_take_as_long_as_they_need() -> None:
    blobs = BucketBlobs("s3://slow/run")
    assert blobs.get("old") == BODY
    assert blobs.create("new", BODY)


def test_frozen_store_is_given_up() -> None:
    blobs = BucketBlobs("s3://frozen/run")
    with pytest.raises(BucketFailed, match=r"can't be reached \(no answer\)"):
        blobs.create("new", BODY)


@pytest.mark.parametrize(
    ("status", "why"), [(503, "503 Service Unavailable: it is down"), (404, "no such bucket")]
)
def test_error_says_what_the_store_answered_and_is_the_same_each_time(
    status: int, why: str
) -> None:
    blobs = BucketBlobs(f"s3://{status}/run")
    with pytest.raises(BucketFailed, match=why) as writing:
        blobs.create("new", b"")
    with pytest.raises(BucketFailed) as listing:
        blobs.names("log")
    assert str(writing.value) == str(listing.value)
