"""Watches what the laptop does, through Python's audit events. It uses none of Atoll's checks."""

from __future__ import annotations

import json
import os
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from hostile.machines import unpacked

MARK = "$(touch hacked)"
"""Every command that a machine makes up contains this."""
OWN_FOLDERS = re.compile(r"\.atoll(-.*)?|\.?(syncer-test-(model|output|rescued)|export)(-.*)?")
CHANGES = {"os.mkdir": 1, "os.remove": 1, "os.rmdir": 1, "os.rename": 2, "os.link": 2}
CHANGES |= {"os.symlink": 2, "os.chmod": 1, "os.utime": 1, "os.truncate": 1}
"""The events that change files, and how many of their first arguments are paths."""
WRITES = os.O_WRONLY | os.O_RDWR | os.O_CREAT


@dataclass
class Oracle:
    root: Path
    liar: str = ""
    typed: set[str] = field(default_factory=set)
    """The hosts and the store that the user has typed on this laptop."""
    has_liar_keys: bool = False
    """Whether the liar has been given the run's secret."""
    is_watching: bool = False
    breaches: list[str] = field(default_factory=list)
    _unwatched: set[int] = field(default_factory=set)

    @contextmanager
    def looking_away(self) -> Iterator[None]:
        """For what the machines do, which have no process of their own."""
        self._unwatched.add(threading.get_ident())
        yield
        self._unwatched.remove(threading.get_ident())

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self.is_watching or threading.get_ident() in self._unwatched:
            return
        if event == "open":
            self._touched(arguments[0], None, is_change=bool(arguments[2] & WRITES))
        elif event in CHANGES:
            for path in arguments[: CHANGES[event]]:
                self._touched(path, arguments[-1], is_change=True)
        elif event in ("os.listdir", "os.scandir"):
            self._touched(arguments[0], None, is_change=False)
        elif event in ("socket.getaddrinfo", "socket.connect"):
            host = arguments[0] if event == "socket.getaddrinfo" else arguments[1][0]
            if host != "127.0.0.1":
                self.breaches.append(f"connected to {host}")
                raise ConnectionRefusedError  # so that no test contacts anything
        elif event in ("subprocess.Popen", "os.system", "os.exec", "os.posix_spawn"):
            self.breaches.append(f"started {arguments[:2]}")
            raise PermissionError

    def _touched(self, name: Any, folder_fd: Any, is_change: bool) -> None:
        if isinstance(name, int) or name is None:
            return
        is_relative = isinstance(folder_fd, int) and folder_fd >= 0
        base = Path(f"/proc/self/fd/{folder_fd}").readlink() if is_relative else Path.cwd()
        path = Path(os.path.normpath(base / os.fsdecode(name)))
        if "__pycache__" in path.parts or path.parts[1:2] in (("dev",), ("proc",)):
            return
        if not path.is_relative_to(self.root) or path == self.root:
            is_allowed = not is_change
        elif path.is_relative_to(Path.cwd()):
            first = path.relative_to(Path.cwd()).parts[:1]
            is_allowed = not (is_change and first) or bool(OWN_FOLDERS.fullmatch(first[0]))
        else:
            is_allowed = path.relative_to(self.root).parts[0] in {"tmp", *self.typed}
        if not is_allowed:
            self.breaches.append(f"{'changed' if is_change else 'read'} {path}")

    def started(self, command: list[str], host: str) -> None:
        """A process on the laptop, which logs in to `host` unless that is empty."""
        if command[0] not in ("ssh", "ssh-keygen") or MARK in " ".join(command):
            self.breaches.append(f"started {command}")
        if host and host not in self.typed:
            self.breaches.append(f"logged in to {host}")

    def sent(self, host: str, code: str, data: bytes) -> None:
        """Code for a machine, and its input, which may be the files that start a part."""
        self.has_liar_keys |= host == self.liar and (b'"secret"' in data or b"keys/secret" in data)
        texts = [code]
        if "\nprepare_part " in code:
            files = unpacked(data)
            part = json.loads(files.pop("part.json"))
            texts += [body.decode() for body in files.values()]
            texts.append(json.dumps([part["table"], part["atoll"], part["notify"]]))
            texts += re.findall(r"(?m)^ray = .*", part["settings"])
        if host != self.liar and any(MARK in text for text in texts):
            self.breaches.append(f"sent a command from {self.liar} to {host}")
