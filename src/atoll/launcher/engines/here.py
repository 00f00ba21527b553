"""Parts on this machine. They run in the working folder itself, and keep their files in the run's.

A part holds a lock on a file for as long as it runs. A tied part stops when the process that
started it ends, however that happens.
"""

from __future__ import annotations

import fcntl
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path

from atoll.common.protocol.addresses import Address
from atoll.common.protocol.private import replace_private
from atoll.common.protocol.site import CLAIMS
from atoll.deleting import IN_PART, delete_file, delete_own
from atoll.launcher import scripts
from atoll.launcher.config.run_folder import LOOPBACK, RunFolder
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.engines import Engine
from atoll.launcher.engines.answers import Leftover
from atoll.launcher.engines.calls import EngineError, call, last_line
from atoll.launcher.engines.gpus import Gpus, share_gpus
from atoll.launcher.node.part import PART, SCRIPT, STOP_S, Part, PartState
from atoll.launcher.node.state import STATE
from atoll.threads import log_crash, new_thread

TAIL_BYTES = 1000
"""How much of a log to read for each line."""


class Here(Engine):
    """See `Engine`."""

    poll_s = 0.0
    is_always_paid = True
    divides_gpus = True
    loses_files = False

    def __init__(self, on: str, run: str, folder: RunFolder) -> None:
        super().__init__(on, run, folder)
        self.parts_to_tie: set[str] = set()
        """The names of the parts to tie to this process."""
        self._tied: dict[str, subprocess.Popen[bytes]] = {}
        self._parts = folder.root.absolute() / "up" / "here"
        self._num_sites = 1

    def check(self, parts: Sequence[Part]) -> list[Part]:
        if any(part.table.nodes > 1 for part in parts):
            raise EngineError("this machine is only one node: remove `nodes`")
        self._num_sites = max(1, sum(not part.is_syncer for part in parts))
        listing = call(["sh", "-c", scripts.program("list_gpus.sh")]).stdout
        return share_gpus(parts, Gpus.listed_in(listing))

    def prepare(self, part: Part, work: bytes | None) -> None:
        home = self._parts / part.name
        home.mkdir(0o700, parents=True, exist_ok=True)
        self.folder.claims.mkdir(exist_ok=True)
        for name, body in part.to_files(None).items():
            replace_private(home / name, body)
        self._run_script(part, "check")

    def probe(self, part: Part) -> None:
        if part.tunnel or part.is_relayed:
            self._run_script(part, "probe")

    def _run_script(self, part: Part, mode: str) -> None:
        command = ["bash", str(self._parts / part.name / SCRIPT), mode]
        done = subprocess.run(
            command, env=self._environment(part), capture_output=True, text=True, check=False
        )
        if done.returncode:
            raise EngineError(last_line(done.stderr), done.stdout + done.stderr, done.returncode)

    def start(self, part: Part) -> None:
        home, log = self._parts / part.name, self.folder.log(part.name)
        is_tied = part.name in self.parts_to_tie
        log.parent.mkdir(parents=True, exist_ok=True)
        self._forget(part.name)
        with (home / "lock").open("w") as lock, log.open("ab") as out:
            fcntl.flock(lock, fcntl.LOCK_EX)
            delete_file(home / "ended")
            delete_file(home / STATE)
            (home / "stamp").write_text(part.stamp)
            # In a session of its own, so that Ctrl-C doesn't end the syncer before the sites.
            process = subprocess.Popen(
                ["bash", str(home / SCRIPT), *(["tied"] if is_tied else [])],
                stdin=subprocess.PIPE if is_tied else subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                env=self._environment(part) | {"ATOLL_LOCK": str(lock.fileno())},
                pass_fds=[lock.fileno()],
                start_new_session=True,
            )
            (home / "pid").write_text(str(process.pid))
        if is_tied:
            self._tied[part.name] = process
        new_thread("reaper", process.wait, on_crash=log_crash).start()  # or it leaves a zombie

    def _environment(self, part: Part) -> dict[str, str]:
        threads = max(1, (os.cpu_count() or 1) // self._num_sites)
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"
        shared = {} if part.is_syncer else {"OMP_NUM_THREADS": str(threads)}
        ours = {"PATH": path, "ATOLL_IN_PLACE": "1", CLAIMS: str(self.folder.claims.absolute())}
        return {**shared, **os.environ, **ours}

    def unchecked_states(self) -> dict[str, PartState]:
        found = {}
        for script in self._parts.glob(f"*/{SCRIPT}"):
            home = script.parent
            end = "running" if self._is_running(home.name) else _text(home / "ended").strip()
            found[home.name] = PartState.of_folder(_text(home / "stamp"), end, _text(home / STATE))
        return found

    def _is_running(self, name: str) -> bool:
        try:
            with (self._parts / name / "lock").open() as lock:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        except FileNotFoundError:
            pass
        return False

    def logs(self, name: str, num_lines: int) -> str:
        with suppress(FileNotFoundError), self.folder.log(name).open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES * num_lines))
            return b"".join(file.readlines()[-num_lines:]).decode(errors="replace")
        return ""

    def stop(self, name: str) -> None:
        for number in (signal.SIGTERM, signal.SIGKILL):
            if self._is_running(name):
                with suppress(ProcessLookupError, PermissionError, ValueError):
                    os.killpg(int(_text(self._parts / name / "pid")), number)
            until_s = time.monotonic() + STOP_S
            while self._is_running(name) and time.monotonic() < until_s:
                time.sleep(0.05)
        self._forget(name)

    def _forget(self, name: str) -> None:
        process = self._tied.pop(name, None)
        if process and process.stdin:
            process.stdin.close()

    def close(self) -> None:
        """Stop the tied parts, the syncer last."""
        # A later `atoll up` may have replaced a part. Then our process has ended.
        ours = [name for name, process in self._tied.items() if process.returncode is None]
        if set(ours) - {SYNCER}:
            print("stopping the sites here, once they have sent their work", file=sys.stderr)
        for name in ours:
            if name != SYNCER:
                self._forget(name)  # so that they all leave at once
        for name in sorted(ours, key=lambda name: name == SYNCER):
            self.stop(name)
        for name in list(self._tied):
            self._forget(name)

    def remove(self, name: str) -> list[Leftover]:
        delete_own(self._parts / name, IN_PART)
        return []  # `RunFolder.delete` reports other files

    def unchecked_syncer(self) -> bytes | None:
        return _text(self._parts / SYNCER / PART).encode()

    def route_to_syncer(self, port: int, site: Engine) -> Address:
        return Address(LOOPBACK if site is self else socket.gethostname(), port)

    def reach(self, port: int) -> AbstractContextManager[Address]:
        return nullcontext(Address(LOOPBACK, port))


def _text(path: Path) -> str:
    try:
        return path.read_text()
    except FileNotFoundError:
        return ""
