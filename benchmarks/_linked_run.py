"""A real run on this machine, in which each site reaches the syncer over a link of its own."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import read_invite, write_invite
from atoll.common.syncer_client import fetch_status
from atoll.demo.chaos.network import Links
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder

ATOLL = [sys.executable, "-m", "atoll"]


class LinkedRun:
    """Call `open` first. Everything that it starts ends with `stack`, and logs to `home`."""

    def __init__(self, home: Path, stack: ExitStack, in_bucket: bool = False) -> None:
        self.home, self._stack, self._in_bucket = home, stack, in_bucket
        self._folder = home / "reef"
        self._sites: list[subprocess.Popen[bytes]] = []

    def open(
        self,
        num_sites: int,
        options: Sequence[str] = (),
        atoll: Sequence[str] = ATOLL,
        tables: str = "",
    ) -> Links:
        """Create the run with these options of `atoll init`, and start its syncer with `atoll`.
        `tables` are added to its run file.
        """
        if self._in_bucket:
            port = int(os.environ["AWS_ENDPOINT_URL"].rpartition(":")[2])
            where = ["--at", f"s3://runs/{self.home.name}"]
        else:
            port = free_port()
            where = ["--address", f"127.0.0.1:{port}"]
        _atoll("init", str(self._folder), "--learners", str(num_sites), *options, *where)
        with RunFolder(self._folder).run_file.open("a", encoding="utf-8") as run_file:
            run_file.write(tables)
        syncer = self._start("syncer", [*atoll, "syncer", str(self._folder)], {})
        while not fetch_status(invite_at(self._folder)):
            if syncer.poll() is not None:
                raise RuntimeError(f"the syncer has failed: see {self.home}")
            time.sleep(0.5)
        self._links = Links(port, num_sites)
        self._links.open()
        self._stack.callback(self._links.close)
        return self._links

    def start_site(self, number: int, command: Sequence[str]) -> None:
        """Start a site. Its name and its invite are in the environment."""
        port, invite = self._links.ports[number], read_invite(self._folder / "run.invite")
        path = self.home / f"{number}.invite"
        variables = {"ATOLL_INVITE": str(path), "ATOLL_NAME": f"site{number}"}
        if self._in_bucket:
            variables["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{port}"
        else:
            invite = replace(invite, addresses=(Address("127.0.0.1", port),))
        write_invite(path, invite)
        self._sites.append(self._start(str(number), command, variables))

    def statuses(self, limit_s: float) -> Iterator[dict[str, Any]]:
        """The status at every second of training. Raises unless all sites end well and in time."""
        until_s = time.monotonic() + limit_s
        while any(site.poll() is None for site in self._sites) and time.monotonic() < until_s:
            time.sleep(1.0)
            status = fetch_status(invite_at(self._folder))
            has_begun = any(site["step"] for site in status.get("learners", {}).values())
            if has_begun and status["phase"] == "training":
                yield dict(status)
        if any(site.poll() != 0 for site in self._sites):
            raise RuntimeError(f"a site has failed, or hasn't ended: see {self.home}")

    def export(self) -> Path:
        """Export the model, and return its folder."""
        _atoll("export", str(self._folder), "--out", str(self.home / "export"))
        return self.home / "export"

    def _start(
        self, name: str, command: Sequence[str], variables: Mapping[str, str]
    ) -> subprocess.Popen[bytes]:
        environment = {**os.environ, "OMP_NUM_THREADS": "1", **variables}
        with (self.home / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                command, stdout=log, stderr=log, env=environment, cwd=self.home
            )
        self._stack.enter_context(process)
        self._stack.callback(process.terminate)
        return process


def _atoll(*words: str) -> None:
    subprocess.run([*ATOLL, *words], check=True, stdout=subprocess.DEVNULL)
