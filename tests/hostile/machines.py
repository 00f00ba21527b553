"""SSH machines in memory. A real shell would take ten times as long for each of the many calls.

A machine answers the functions of `launcher/scripts/` from its files, and its syncer answers with
the statuses of a real run. A hostile machine changes its files, or any answer.
"""

from __future__ import annotations

import hashlib
import io
import json
import re
import shlex
import tarfile
import tempfile
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from atoll.common.syncer_client import ask_to_stop
from atoll.launcher.engines.shell import BEGIN
from syncer.client import RUN, Merger, begun, operators_invite, serving, settings_of, until

HOST_KEY = b"ssh-ed25519 AAAA\n"
STARTED = json.dumps({"stage": "running", "has_stepped": True}).encode()
Lie = Callable[[bytes], bytes]


class RealRun(NamedTuple):
    """What a real syncer has written in a short run."""

    files: dict[str, bytes]
    training: dict[str, Any]
    ended: dict[str, Any]


def _shows_end(status: Path) -> bool:
    try:
        return b'"ended"' in status.read_bytes()
    except FileNotFoundError:  # a newer status has replaced it
        return False


@cache
def real_run() -> RealRun:
    with tempfile.TemporaryDirectory() as folder:
        with serving(Path(folder), settings_of(), new=True) as service:
            merger = Merger(begun(service.address.port))
            for _ in range(4):
                merger.round()
            training = merger.client.http.status()
            merger.client.leave()
            ask_to_stop(operators_invite(service.address.port))
            statuses = Path(folder, RUN, "doc/status")
            until(lambda: any(map(_shows_end, statuses.glob("*"))), "the end")
        root = Path(folder, RUN)
        paths = [path for path in root.rglob("*") if path.is_file()]
        files = {str(path.relative_to(root)): path.read_bytes() for path in paths}
    newest = max(name for name in files if name.startswith("doc/status"))
    return RealRun(files, training, json.loads(files[newest]))


@dataclass
class Machine:
    parts: dict[str, dict[str, bytes]] = field(default_factory=dict)
    """The files in each part's folder."""
    running: set[str] = field(default_factory=set)
    lies: dict[str, list[Lie | None]] = field(default_factory=dict)
    """For a function, what to do with each of its next answers. The last entry repeats."""
    num_calls: Counter[str] = field(default_factory=Counter)

    def told(self, function: str, truth: bytes) -> bytes:
        lies = self.lies.get(function, [None])
        lie = lies[min(self.num_calls[function], len(lies) - 1)]
        self.num_calls[function] += function in self.lies
        return lie(truth) if lie else truth

    def run(self, code: str, data: bytes) -> bytes:
        """What the machine prints for the code that `Shell` has sent."""
        name = re.findall(r"(?m)^select_part \S+ ('[^']*'|\S+)", code)[0].strip("'")
        function, *arguments = shlex.split(code.strip().rpartition("\n")[2])
        truth = self._answer(function, arguments, name, data)
        return f"{BEGIN}\n".encode() + self.told(function, truth)

    def _answer(self, function: str, arguments: list[str], name: str, data: bytes) -> bytes:
        files = self.parts.get(name, {})
        listed = [path.decode(errors="replace")[2:] for path in data.split(b"\0")[:-1]]
        match function:
            case "list_ssh_parts":
                return b"".join(self._state_of(name) for name in self.parts)
            case "print_run_copies":
                copies = [(name, each.get("run.json")) for name, each in self.parts.items()]
                return b"".join(b"%s\0%s\0" % (name.encode(), raw) for name, raw in copies if raw)
            case "print_part_json":
                return files.get("part.json", b"")
            case "print_log":
                return files.get("log", b"")
            case "list_new_files":
                return b"".join(b"%d 7 %s\0" % (len(files[path]), path.encode()) for path in files)
            case "list_files_that_are_no_results":
                own = [path for path in files if re.fullmatch(arguments[0], f"./{path}")]
                return b"".join(f"./{path}\0".encode() for path in own)
            case "print_if_not_empty":
                return b"x" * any(path.startswith(arguments[0]) for path in files)
            case "print_digests":
                digests = [hashlib.sha256(files.get(path, b"")).hexdigest() for path in listed]
                return "".join(f"{digest}  file\n" for digest in digests).encode()
            case "print_contents":
                return b"".join(files.get(path, b"") for path in listed)
            case "print_host_keys" | "scan_host_keys":
                return HOST_KEY
            case "echo":
                return b"10.0.0.1 1 10.0.0.2 22\n"
            case "save_run_copy":
                files["run.json"] = data
            case "prepare_part":
                self.parts[name] = {"stamp": f"{arguments[0]}-".encode(), **files, **unpacked(data)}
            case "start_part":
                self._start(name, arguments[0])
            case "wait_then_kill_part":
                self.running.discard(name)
            case "delete_part":
                self.parts.pop(name, None)
        return b""

    def _state_of(self, name: str) -> bytes:
        files = self.parts[name]
        end = b"running" if name in self.running else files.get("ended", b"")
        fields = name.encode(), files.get("stamp", b""), end, files.get("state.json", b"")
        return b"".join(each.replace(b"\0", b"") + b"\0" for each in fields)  # as `read_field`

    def _start(self, name: str, stamp: str) -> None:
        files = self.parts.setdefault(name, {})
        files |= {"stamp": stamp.encode(), "state.json": STARTED, "ended": b"", "log": b"hello\n"}
        files["work/result.txt"] = b"42"
        self.running.add(name)
        if name == "syncer":
            store = f"run-{stamp.partition('-')[0]}/state/{RUN}"
            files |= {f"{store}/{path}": body for path, body in real_run().files.items()}


def unpacked(archive: bytes) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        texts = [each for each in tar if each.isfile() and not each.name.endswith(".tgz")]
        return {each.name: tar.extractfile(each).read() for each in texts}
