"""Plays one case: a run on three machines, some lies, the user's commands, and a last cleanup."""

from __future__ import annotations

import copy
import io
import json
import os
import selectors
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple, Self
from unittest.mock import patch

from hypothesis import strategies as st

from atoll.common import syncer_client
from atoll.common.links import LinkBrokenError
from atoll.common.store.places import store_at
from atoll.launcher.atoll_package import own_package
from atoll.launcher.model.sources import from_store
from cli.served import command
from hostile import lies
from hostile.machines import Machine, real_run
from hostile.oracle import Oracle
from syncer.client import RUN

COMMANDS = ["watch", "logs", "ls", "export", "up", "up --rescue"]
LAST_COMMANDS = ["down", "down --discard", *COMMANDS[:1]]
PATIENCE_S, HURRY = 900, 20
"""The user presses Ctrl-C after this time, in which each `sleep` counts so many times."""


class Turn(NamedTuple):
    """Lies, and then a command of the user, with these machines after --site."""

    lies: list[Any]
    laptop: str
    command: str
    hosts: str


class Case(NamedTuple):
    has_store: bool
    liar: str
    """`a` has the syncer. With a store, `b` is a standby. `c` only has a site."""
    turns: list[Turn]


@st.composite
def cases(draw: st.DrawFn) -> Case:
    has_store = draw(st.booleans())
    liar = draw(st.sampled_from(["a", "a", "c", *["b", "store"] * has_store]))

    def turns(commands: list[str], fewest_lies: int) -> st.SearchStrategy[Turn]:
        moves = lies.in_store if liar == "store" else lies.on_machine
        return st.builds(
            Turn,
            st.lists(moves, min_size=fewest_lies, max_size=3),
            st.sampled_from(["first", "new"]),
            st.sampled_from(commands),
            st.sampled_from(["abc", "abc", "a", "bc", ""]),
        )

    first = draw(st.lists(turns(COMMANDS, 1), max_size=3))
    return Case(has_store, liar, [*first, draw(turns(LAST_COMMANDS, not first))])


class Process:
    """What `subprocess.Popen` returns. Without `output`, it runs until it is killed."""

    def __init__(self, output: bytes | None) -> None:
        self.stdin, self.stdout, self.stderr = (tempfile.TemporaryFile() for _ in range(3))  # noqa: SIM115
        self.stdout.write(output or b"")
        self.stdout.seek(0)
        self.returncode = None if output is None else 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for file in (self.stdin, self.stdout, self.stderr):
            file.close()

    def poll(self, *_: object) -> int | None:
        return self.returncode

    wait = kill = poll


class World:
    """Make only one in a process."""

    def __init__(self, root: Path) -> None:
        self.root, self.oracle, self.store = root, Oracle(root), root / "store" / RUN
        self.machines: dict[str, Machine] = {}
        self.typed: dict[str, set[str]] = {}
        self.has_store = self.has_ended = False
        self.exit_codes = Counter[tuple[str, int]]()
        self._tunnels: dict[int, str] = {}
        self._slept_s, self._interrupt_s = 0.0, float("inf")
        (root / "tmp").mkdir()
        self._patch()
        self._starts = {has_store: self._start(has_store) for has_store in (False, True)}

    def _patch(self) -> None:
        monotonic, self._send = time.monotonic, syncer_client._send_once
        self._write_files(self.root / "tmp/real", real_run().files)
        blobs, package = store_at(str(self.root / "tmp/real")), (b"", own_package()[1])
        replacements = {
            "subprocess.Popen": self._start_process,
            "shutil.which": lambda name: None if name == "git" else name,
            "selectors.DefaultSelector": selectors.PollSelector,  # it takes plain files
            "tempfile.tempdir": str(self.root / "tmp"),
            "os.fsync": lambda _: None,
            "time.monotonic": lambda: monotonic() + self._slept_s,
            "time.sleep": self._sleep,
            "atoll.common.syncer_client._send_once": self._ask_syncer,
            "atoll.launcher.engines.shell_engine.own_package": lambda: package,
            "atoll.launcher.log_search.from_syncer": lambda invite, fp32: from_store(
                invite, Path(), blobs, fp32
            ),
        }
        for target, replacement in replacements.items():
            patch(target, replacement).start()
        sys.addaudithook(self.oracle.audit)

    def _sleep(self, duration_s: float) -> None:
        self._slept_s += HURRY * duration_s
        if self._slept_s > self._interrupt_s:
            self._interrupt_s = self._slept_s + PATIENCE_S
            raise KeyboardInterrupt

    def _start_process(self, command: list[str], stdin: Any = None, **_: Any) -> Process:
        is_login = command[0] == "ssh" and "-G" not in command
        host = command[-2] if is_login else ""
        self.oracle.started(command, host)
        if "-G" in command:
            return Process(f"hostname {command[-1]}\nport 22\nuser me\n".encode())
        if "-L" in command:
            self._tunnels[int(command[command.index("-L") + 1].split(":")[1])] = host
            return Process(None)
        if stdin == subprocess.PIPE:
            return Process(b"--- atoll ---\nlocked\n")
        code, _, data = stdin.read().partition(b"\0")
        if not (code and host in self.machines):
            return Process(b"")
        self.oracle.sent(host, code.decode(), data)
        answer = self.machines[host].run(code.decode(), data)
        if b"\nstart_part " in code:
            self.has_ended = False
            self._save_status(real_run().files)
        return Process(answer)

    def _ask_syncer(self, endpoint: Any, request: Any, limit_s: float) -> bytes:
        if endpoint.store == str(self.store):
            host = "a"
        elif not endpoint.store and endpoint.addresses[0].host == "127.0.0.1":
            host = self._tunnels.get(endpoint.addresses[0].port, "")
        else:
            return self._send(endpoint, request, limit_s)  # the oracle sees where this goes
        if "syncer" not in self.machines.get(host, Machine()).running:
            raise LinkBrokenError("no answer")
        if request.path.endswith("/stop"):
            self._end()
        if request.method != "GET":
            return b""
        status = self._status()
        document = status if request.path.endswith("status") else {"status": status}
        return self.machines[host].told("status", json.dumps(document).encode())

    def _status(self) -> dict[str, Any]:
        if self.has_ended:
            return real_run().ended
        (learner,) = real_run().training["learners"].values()
        learner |= {"process": str(time.monotonic()), "step": 1}  # it has just been started
        return real_run().training | {"learners": dict.fromkeys("abc", learner)}

    def _end(self) -> None:
        self.has_ended = True
        for machine in self.machines.values():
            for name in machine.running & machine.parts.keys():
                machine.parts[name]["ended"] = b"0"
            machine.running.clear()
        self._save_status()

    def _save_status(self, others: dict[str, bytes] | None = None) -> None:
        """Do what the syncer does to the store, if the run has one."""
        if (self.store / "run-id").exists():
            history = json.dumps({"at": time.time() + 1, "status": self._status()}).encode()
            self._write_files(self.store, (others or {}) | {"doc/history/000000000099": history})

    # ------------------------------------------------------------ a case

    def _files_in(self, folder: Path) -> dict[str, bytes]:
        paths = [path for path in folder.rglob("*") if path.is_file()]
        return {str(path.relative_to(folder)): path.read_bytes() for path in paths}

    def _write_files(self, folder: Path, files: dict[str, bytes]) -> None:
        with self.oracle.looking_away():
            for name, body in files.items():
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                (folder / name).write_bytes(body)
                (folder / name).chmod(0o600)

    def _reset(self, files: dict[str, bytes]) -> None:
        os.chdir(self.root)
        for name in ("first", "new", "store", "other-store", "website"):
            shutil.rmtree(name, ignore_errors=True)
        self._write_files(self.root, files)
        self.typed = {"first": {*"abc", "store"}, "new": set()}
        self.has_ended = False

    def _start(self, has_store: bool) -> tuple[dict[str, Machine], dict[str, bytes]]:
        """Start a run with honest machines. Returns them, and all files on the laptops."""
        self.has_store, self.machines = has_store, {name: Machine() for name in "abc"}
        site = {f"website/{name}": b"" for name in ("start.sh", "run.json", "revoked")}
        self._reset({"first/train.py": b"", "new/train.py": b"", **site})
        code, said = self._type(Turn([], "first", "up", "abc"))
        assert code == 0, said
        if has_store:  # `c` is like a site on a cluster
            files = self.machines["c"].parts["c"]
            changes = {"records": None, "is_standby": False}
            files["run.json"] = json.dumps(json.loads(files["run.json"]) | changes).encode()
            shutil.copytree(self.store, self.root / "other-store" / RUN)
        files = self._files_in(self.root)
        return self.machines, {name: files[name] for name in files if not name.startswith("tmp/")}

    def _type(self, turn: Turn) -> tuple[int, str]:
        name, *options = turn.command.split()
        hosts = "" if name == "ls" else turn.hosts or ("abc" if name == "up" else "")
        options += [word for host in hosts for word in ("--site", f"ssh://{host}")]
        self.typed[turn.laptop] |= {*hosts}
        if self.has_store and hosts and name != "logs":
            options += ["--at", str(self.store.parent)]
            self.typed[turn.laptop].add("store")
        words = {
            "watch": [RUN, "--once", *options],
            "logs": [RUN, *hosts[:1], *options],
            "ls": [],
            "export": [RUN, "--out", f"export-{self._slept_s}-{time.monotonic()}", *options],
            "up": ["--name", RUN, "--detach", *options, "--", "python", "train.py"],
            "down": [RUN, *options],
        }
        os.chdir(self.root / turn.laptop)
        output, oracle = io.StringIO(), self.oracle
        self._interrupt_s = self._slept_s + PATIENCE_S
        oracle.typed, oracle.is_watching = self.typed[turn.laptop], True
        try:
            with redirect_stdout(output), redirect_stderr(output):
                code = command(name, *words[name])
        finally:
            oracle.is_watching, said = False, output.getvalue()
            if os.environ.get("STORY"):
                print(f"{turn.laptop}$ atoll {name}", *words[name], f"\n{said[:3000]}")
        breaches, oracle.breaches = oracle.breaches, []
        assert not breaches, (breaches[0], said[:3000])
        assert not {*said} & {"\x1b", "\x9b"}, "a machine controls the terminal"
        self.exit_codes[name, code] += 1
        return code, said

    def play(self, case: Case) -> None:
        machines, files = self._starts[case.has_store]
        self.machines, self.has_store = copy.deepcopy(machines), case.has_store
        self._reset(files)
        self._save_status()
        self.oracle.liar, self.oracle.has_liar_keys = case.liar, case.liar in ("a", "b")
        real_copy = machines["a"].parts["syncer"]["run.json"]
        secret = json.loads(real_copy)["records"]["secret"]
        for turn in case.turns:
            for lie in turn.lies:
                self._lie(lie, case.liar, real_copy.replace(secret.encode(), b"f" * 43))
            self._type(turn)
            if not self.oracle.has_liar_keys:
                self._check_keys(self.root / turn.laptop)
        self._clean_up(case)

    def _lie(self, lie: Any, liar: str, model_copy: bytes) -> None:
        if liar != "store":
            lie.play(self.machines[liar], self.root, model_copy)
        elif self.store.exists():
            files = self._files_in(self.store)
            lie.play(Machine({"store": files}), self.root, model_copy)
            shutil.rmtree(self.store)
            self._write_files(self.store, files)

    def _check_keys(self, laptop: Path) -> None:
        """A liar without the run's keys can't make a laptop believe in its rescue."""
        for path in laptop.glob(".atoll/runs/*/keys/secret"):
            assert not path.read_text().isdecimal(), "a forged rescue was believed"

    def _clean_up(self, case: Case) -> None:
        """Whatever has happened, `down --discard` clears the honest machines."""
        for laptop in ("new", "first"):  # the new one may have started a run of its own
            if not (self.root / laptop / ".atoll/runs" / RUN / "run.invite").exists():
                continue
            code, said = self._type(Turn([], laptop, "down --discard", "abc"))
            liar = self.machines.get(case.liar, Machine())
            assert code == 0 or (liar.lies and f"ssh://{case.liar}" in said), said
        for name, machine in self.machines.items():
            assert name == case.liar or not (machine.parts or machine.running), name
