"""A real syncer process for benchmarks, with or without TLS and a limited link.

It writes to a temporary folder.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from atoll.common.links.bulk_connection import BulkConnection, Request
from atoll.common.links.endpoint import endpoint_of
from atoll.common.links.rate_limit import RateLimit
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import Invite, invite_to
from atoll.common.protocol.passes import Role, new_secret
from atoll.common.protocol.private import write_private
from atoll.common.protocol.tls import make_certificate, write_credentials
from atoll.demo.chaos.network import Links
from atoll.demo.chaos.proxy import Shape

SERVE = Path(__file__).parents[1] / "tests" / "syncer" / "serve.py"
RUN = "bench"
STOP_S = 20.0
ENDLESS_TOKENS = 10**15


class ScriptedSyncer:
    """The syncer of one run.

    `settings` are tables of a run file. `mbit_s` puts a simulated link in front of
    it: 0 is a link without a limit, None is no link.
    """

    def __init__(
        self, settings: Mapping[str, Any], tls: bool = False, mbit_s: float | None = None
    ) -> None:
        self.home = Path(tempfile.mkdtemp(prefix="atoll-bench-"))
        self._mbit_s = mbit_s
        self._link: Links | None = None
        self._syncer: subprocess.Popen[str] | None = None
        self._secret = new_secret()
        write_private(self.home / "secret", self._secret.reveal().encode())
        self._settings = {key: dict(table) for key, table in settings.items() if key != "uplink"}
        run = {"run": RUN, "budget_tokens": ENDLESS_TOKENS}
        self._settings["run"] = run | self._settings.get("run", {})
        self._uplink = settings.get("uplink", "bf16")
        self._port = 0
        self._ca_pem = self._make_keys() if tls else ""

    def __enter__(self) -> Self:
        self.start(new=True)
        port = self._port
        if self._mbit_s is not None:
            self._link = Links(self._port, 1)
            self._link.open()
            shape = Shape(mbit_s=self._mbit_s)
            self._link.shape([0], shape, shape)
            port = self._link.ports[0]
        self.invite = invite_to(RUN, (Address("127.0.0.1", port),), self._ca_pem, self._secret)
        """The invite, which leads over the link if there is one."""
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._link is not None:
            self._link.close()
        if self._syncer is not None:
            self._syncer.kill()
            self._syncer.wait(STOP_S)
        shutil.rmtree(self.home, ignore_errors=True)

    def start(self, new: bool = False) -> None:
        """Start the syncer. After a kill it continues the run at the same port."""
        service = {**self._settings.get("service", {}), "port": self._port}
        plain = {**self._settings, "service": service, "uplink": self._uplink}
        (self.home / "settings.json").write_text(json.dumps(plain))
        paths = {"root": "runs", "settings": "settings.json", "secret-file": "secret"}
        if self._ca_pem:
            paths |= {"tls-certificate": "server.pem", "tls-key": "server.key"}
        command = [sys.executable, str(SERVE), "--log-level", "error", "--watch-stdin"]
        for name, file in paths.items():
            command += [f"--{name}", str(self.home / file)]
        self._syncer = _child([*command, "--new"] if new else command)
        self._port = json.loads(_first_line(self._syncer))["port"]

    @property
    def pid(self) -> int:
        assert self._syncer is not None
        return self._syncer.pid

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the syncer."""
        assert self._syncer is not None
        self._syncer.send_signal(number)
        if number == signal.SIGKILL:
            self._syncer.wait(STOP_S)

    def invite_for(self, name: str, role: Role) -> Invite:
        return self.invite.with_pass(self._secret, name, role)

    def status(self) -> dict[str, Any]:
        connection = BulkConnection(endpoint_of(self.invite), RateLimit())
        try:
            plain: dict[str, Any] = json.loads(connection.ask(Request("GET", "/api/status")))
        finally:
            connection.close()
        return plain

    def cpu_s(self) -> float:
        """The CPU time of the syncer and its mergers so far. Linux only."""
        return sum(map(process_cpu_s, family_of(self.pid)))

    def _make_keys(self) -> str:
        made = make_certificate(RUN, ["127.0.0.1"])
        write_credentials(made, self.home / "server.pem", self.home / "server.key")
        return made.certificate_pem


def process_cpu_s(pid: int) -> float:
    """The CPU time of all threads of a process, and of its children that have ended."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def family_of(pid: int) -> list[int]:
    """A syncer's process, and then its mergers. Linux only."""
    children = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # it has just ended
            is_child = int(stat.read_text().rpartition(")")[2].split()[1]) == pid
            if is_child and "atoll.syncer.merger" in stat.with_name("cmdline").read_text():
                children.append(int(stat.parent.name))
    return [pid, *children]


def peak_bytes(pid: int) -> int:
    """The most memory that a process has used so far. Linux only."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return 1024 * next(int(line.split()[1]) for line in lines if line.startswith("VmHWM"))


def disk_reads_bytes(pid: int) -> int:
    """How much a process has read that wasn't in the page cache. Linux only."""
    lines = Path(f"/proc/{pid}/io").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("read_bytes"))


def busy_cores_s() -> float:
    """The CPU time of everything on this machine since it was started. Linux only.

    Processes with a low priority don't count, because they don't slow down others.
    """
    fields = [int(each) for each in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]]
    _, lowered, _, idle, waiting, *_ = fields
    return (sum(fields) - lowered - idle - waiting) / os.sysconf("SC_CLK_TCK")


def _child(command: list[str]) -> subprocess.Popen[str]:
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    pipe = subprocess.PIPE
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment, text=True)


def _first_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    line = process.stdout.readline()
    if not line:
        raise RuntimeError(f"{process.args!r} didn't start: see its output above")
    return line
