"""The engine for the place `here`: runs the syncer and sites as processes on this machine.

Each of these *parts* runs in the user's working folder itself, without a copy. Its own files are in
the run's folder, under `up/here/NAME`. A part holds a file lock for as long as it runs, which is
how any later command can tell that it is running.

A *tied* part stops when the `atoll up` that started it exits, even after a crash: the part's
standard input is a pipe from that process, and the part stops when the pipe closes.

    in a part's folder    what it holds
    start.sh, part.json   the script that runs the part, and its description (`node/part.py`)
    lock, pid             the file lock, and the script's process ID
    stamp                 the run's ID and a hash of the configuration that was started
    ended                 the script's exit code, once it has exited
    state.json            how the command is doing (`node/state.py`)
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
from atoll.launcher.config.ports import LOOPBACK
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.engines import Engine
from atoll.launcher.engines.answers import Leftover
from atoll.launcher.engines.calls import CommandError, EngineError, call
from atoll.launcher.engines.gpus import Gpus, share_gpus
from atoll.launcher.node.part import PART, SCRIPT, STOP_S, Part, PartState
from atoll.launcher.node.start_files import files_to_start
from atoll.launcher.node.state import STATE
from atoll.threads import log_crash, new_thread

TAIL_BYTES_PER_LINE = 1000
"""How many bytes to read from the end of a log for each line that is wanted."""


class Here(Engine):
    """Runs parts on this machine. `Engine` documents the methods."""

    poll_s = 0.0  # the states are local files, which are cheap to read
    is_always_paid = True  # stopping a part doesn't release the machine
    divides_gpus = True  # the sites share this machine's GPUs
    loses_site_files = False  # what a site writes stays in the user's folder

    def __init__(self, on: str, run: str, folder: RunFolder) -> None:
        super().__init__(on, run, folder)
        self.parts_to_tie: set[str] = set()
        """The names of the parts that should stop when this process exits."""
        self._tied: dict[str, subprocess.Popen[bytes]] = {}
        """The processes of the tied parts that this engine has started, by name."""
        self._parts_folder = folder.root.absolute() / "up" / "here"
        self._num_sites = 1
        """How many sites divide this machine's CPUs. `check` sets it."""

    def check(self, parts: Sequence[Part]) -> list[Part]:
        """Refuse sites of several machines. Returns the parts, with the GPUs divided among them."""
        if any(part.table.nodes > 1 for part in parts):
            raise EngineError("this machine is only one node: remove `nodes`")
        self._num_sites = max(1, sum(not part.is_syncer for part in parts))
        listing = call(["sh", "-c", scripts.program("list_gpus.sh")]).stdout
        return share_gpus(parts, Gpus.listed_in(listing))

    def prepare(self, part: Part, work: bytes | None) -> None:
        """Write the part's files. It doesn't need `work`, the packed working folder."""
        part_folder = self._parts_folder / part.name
        part_folder.mkdir(0o700, parents=True, exist_ok=True)
        self.folder.claims.mkdir(exist_ok=True)  # where sites record which output folders they use
        for name, body in files_to_start(part, work=None).items():
            replace_private(part_folder / name, body)
        self._run_script(part, "check")

    def probe(self, part: Part) -> None:
        if part.tunnel or part.is_relayed:  # the site would reach the syncer through SSH
            self._run_script(part, "probe")

    def _run_script(self, part: Part, mode: str) -> None:
        """Run the part's `start.sh` in the mode "check" or "probe", and wait for it.

        Neither mode starts the part. "probe" tests the site's connection to the syncer.
        """
        command = ["bash", str(self._parts_folder / part.name / SCRIPT), mode]
        done = subprocess.run(
            command, env=self._environment(part), capture_output=True, text=True, check=False
        )
        if done.returncode:
            raise CommandError(done.stdout + done.stderr, done.returncode)

    def start(self, part: Part) -> None:
        part_folder = self._parts_folder / part.name
        log = self.folder.log(part.name)
        is_tied = part.name in self.parts_to_tie
        log.parent.mkdir(parents=True, exist_ok=True)
        self._close_tie(part.name)  # the pipe of an earlier start, if any
        with (part_folder / "lock").open("w") as lock, log.open("ab") as out:
            fcntl.flock(lock, fcntl.LOCK_EX)
            delete_file(part_folder / "ended")
            delete_file(part_folder / STATE)
            (part_folder / "stamp").write_text(part.stamp)
            # In a session of its own, so that Ctrl-C doesn't end the syncer before the sites.
            # The script inherits the lock, and holds it until it exits.
            process = subprocess.Popen(
                ["bash", str(part_folder / SCRIPT), *(["tied"] if is_tied else [])],
                stdin=subprocess.PIPE if is_tied else subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                env=self._environment(part) | {"ATOLL_LOCK": str(lock.fileno())},
                pass_fds=[lock.fileno()],
                start_new_session=True,
            )
            (part_folder / "pid").write_text(str(process.pid))
        if is_tied:
            self._tied[part.name] = process
        new_thread("reaper", process.wait, on_crash=log_crash).start()  # avoids a zombie

    def _environment(self, part: Part) -> dict[str, str]:
        """The part's environment. Sites divide the CPUs, unless the user sets OMP_NUM_THREADS."""
        threads = max(1, (os.cpu_count() or 1) // self._num_sites)
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"
        defaults = {} if part.is_syncer else {"OMP_NUM_THREADS": str(threads)}
        overrides = {
            "PATH": path,
            "ATOLL_IN_PLACE": "1",  # tells `start.sh` to run in the working folder, without a copy
            CLAIMS: str(self.folder.claims.absolute()),  # so that no two sites share an output
        }
        return {**defaults, **os.environ, **overrides}

    def fetch_raw_states(self) -> dict[str, PartState]:
        found = {}
        for script in self._parts_folder.glob(f"*/{SCRIPT}"):
            part_folder = script.parent
            if self._is_running(part_folder.name):
                end = "running"
            else:  # the exit code, or empty if the script hasn't written one
                end = _text_or_empty(part_folder / "ended").strip()
            stamp = _text_or_empty(part_folder / "stamp")
            state_json = _text_or_empty(part_folder / STATE)
            found[part_folder.name] = PartState.of_folder(stamp, end, state_json)
        return found

    def _is_running(self, name: str) -> bool:
        """Whether some process holds the part's file lock."""
        try:
            with (self._parts_folder / name / "lock").open() as lock:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        except FileNotFoundError:
            pass
        return False

    def logs(self, name: str, num_lines: int) -> str:
        with suppress(FileNotFoundError), self.folder.log(name).open("rb") as file:
            size_bytes = file.seek(0, os.SEEK_END)
            file.seek(max(0, size_bytes - TAIL_BYTES_PER_LINE * num_lines))
            return b"".join(file.readlines()[-num_lines:]).decode(errors="replace")
        return ""

    def stop(self, name: str) -> None:
        """Send SIGTERM, and SIGKILL if the part is still running `STOP_S` seconds later."""
        for signal_number in (signal.SIGTERM, signal.SIGKILL):
            if self._is_running(name):
                # The part may have just exited, or its `pid` file may still be empty.
                with suppress(ProcessLookupError, PermissionError, ValueError):
                    pid = int(_text_or_empty(self._parts_folder / name / "pid"))
                    os.killpg(pid, signal_number)
            until_s = time.monotonic() + STOP_S
            while self._is_running(name) and time.monotonic() < until_s:
                time.sleep(0.05)
        self._close_tie(name)

    def _close_tie(self, name: str) -> None:
        """Close the standard input of a tied part, which makes the part stop."""
        process = self._tied.pop(name, None)
        if process and process.stdin:
            process.stdin.close()

    def close(self) -> None:
        """Stop the tied parts, the syncer last."""
        # A later `atoll up` may have replaced a part. Then our process has ended.
        running = [name for name, process in self._tied.items() if process.returncode is None]
        running_sites = [name for name in running if name != SYNCER]
        if running_sites:
            print("stopping the sites here, once they have sent their work", file=sys.stderr)
        for name in running_sites:
            self._close_tie(name)  # so that all sites leave at the same time
        for name in running_sites:
            self.stop(name)
        if SYNCER in running:
            self.stop(SYNCER)
        for name in list(self._tied):  # only those that had ended already are left
            self._close_tie(name)

    def remove(self, name: str) -> list[Leftover]:
        delete_own(self._parts_folder / name, IN_PART)  # only the files that Atoll has written
        return []  # `RunFolder.delete` reports other files

    def fetch_syncer_json(self) -> bytes | None:
        """The syncer's part.json; empty if there is none."""
        return _text_or_empty(self._parts_folder / SYNCER / PART).encode()

    def route_to_syncer(self, port: int, site: Engine) -> Address:
        return Address(LOOPBACK if site is self else socket.gethostname(), port)

    def connect_to_syncer(self, port: int) -> AbstractContextManager[Address]:
        return nullcontext(Address(LOOPBACK, port))


def _text_or_empty(path: Path) -> str:
    try:
        return path.read_text()
    except FileNotFoundError:
        return ""
