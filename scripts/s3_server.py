"""A real S3 server on this machine (SeaweedFS), for tests and benchmarks."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from unittest import mock

from atoll.launcher.config.ports import free_port

WEED = Path(sys.executable).with_name("weed")
"""Comes with the extra `s3-server`."""
KEYS = {"accessKey": "key", "secretKey": "secret"}
START_S = 240.0


@contextmanager
def s3_server(
    home: Path, identities: Sequence[Mapping[str, object]] = (), host: str = "127.0.0.1"
) -> Iterator[subprocess.Popen[bytes]]:
    """Serve a bucket `runs` from a new folder. Meanwhile, environment variables point to it."""
    home.mkdir()
    actions = ["Admin", "Read", "List", "Tagging", "Write"]
    us = {"name": "us", "credentials": [KEYS], "actions": actions}
    (home / "s3.json").write_text(json.dumps({"identities": [us, *identities]}))
    port = free_port()
    command = [str(WEED), "server", f"-dir={home}", f"-ip={host}", f"-ip.bind={host}", "-s3"]
    command += [f"-s3.port={port}", f"-s3.config={home / 's3.json'}", "-volume.max=10"]
    command += ["-s3.port.iceberg=0", "-s3.port.lance=0", "-master.telemetry=false"]
    command += [f"-{name}.port={free_port()}" for name in ("master", "volume", "filer")]
    command += [f"-{name}.port.grpc={free_port()}" for name in ("master", "volume", "filer", "s3")]
    variables = {"AWS_ENDPOINT_URL": f"http://{host}:{port}", "AWS_REGION": "us-east-1"}
    variables |= {
        "AWS_ACCESS_KEY_ID": KEYS["accessKey"],
        "AWS_SECRET_ACCESS_KEY": KEYS["secretKey"],
    }
    with (
        mock.patch.dict(os.environ, variables),
        (home / "log").open("wb") as log,
        subprocess.Popen(command, stdout=log, stderr=log) as server,
    ):
        try:
            until_s = time.monotonic() + START_S
            while not _made_bucket("runs"):
                if server.poll() is not None or time.monotonic() > until_s:
                    raise RuntimeError(f"no S3 server:\n{(home / 'log').read_text()[-4000:]}")
                time.sleep(0.2)
            yield server
        finally:
            server.send_signal(signal.SIGCONT)
            server.kill()


def _made_bucket(name: str) -> bool:
    import obstore
    from obstore.store import S3Store

    store = S3Store(name, client_options={"allow_http": True})
    address = obstore.sign(store, "PUT", "", timedelta(minutes=5))
    try:
        with urllib.request.urlopen(urllib.request.Request(address, method="PUT")) as answer:
            return bool(answer.status == 200)
    except OSError:
        return False
