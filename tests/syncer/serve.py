"""A syncer process for tests and benchmarks. Unlike `atoll syncer`, it needs no run file.

python serve.py --root DIR --settings FILE --secret-file FILE [--new] ...
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path

from atoll.cli import is_users_mistake
from atoll.cli.output import log_to_stderr
from atoll.common.protocol.invite import read_secret
from atoll.common.protocol.tls import server_context
from atoll.demo.chaos.orders import DiskOnOrders
from atoll.syncer.main import MISTAKE, SyncerProcess
from atoll.syncer.options import SyncerOptions
from atoll.syncer.settings import settings_from


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser()
    for name in ("root", "settings", "secret-file"):
        parser.add_argument(f"--{name}", type=Path, required=True)
    for name in ("tls-certificate", "tls-key", "chaos-dir"):
        parser.add_argument(f"--{name}", type=Path)
    for name in ("new", "watch-stdin"):
        parser.add_argument(f"--{name}", action="store_true")
    parser.add_argument("--linger-s", type=float, default=5.0)
    parser.add_argument("--log-level", default="info")
    asked = parser.parse_args(argv)
    log_to_stderr(asked.log_level)
    try:
        return serve(asked)
    except Exception as error:
        if not is_users_mistake(error):
            raise
        print(error, file=sys.stderr)
        return MISTAKE


def serve(asked: argparse.Namespace) -> int:
    options = SyncerOptions(
        asked.root,
        read_secret(asked.secret_file),
        asked.new,
        tls=server_context(asked.tls_certificate, asked.tls_key) if asked.tls_key else None,
        disk=DiskOnOrders(asked.chaos_dir) if asked.chaos_dir else None,
    )
    settings = settings_from(json.loads(asked.settings.read_bytes()))
    return SyncerProcess(
        settings,
        options,
        speaks_json=True,
        watches_stdin=asked.watch_stdin,
        linger_s=asked.linger_s,
    ).run()


if __name__ == "__main__":
    sys.exit(main())
