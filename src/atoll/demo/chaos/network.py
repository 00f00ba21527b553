"""Starts and controls the proxy process that sits between the learners and the syncer (`proxy.py`).

The proxy exits when this process does.
"""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from dataclasses import asdict
from multiprocessing.connection import wait
from typing import Any

from atoll.core.settings import SettingsError
from atoll.demo.chaos.proxy import Shape

ANSWER_S = 30.0
STOP_S = 10.0

HEALTHY = Shape()


class LinksError(SettingsError):
    """The proxy process couldn't be started, or doesn't answer."""


class Links:
    """Controls the proxy process, which forwards `num_links` links to the local `port`.

    After `open`, link `n` listens on `ports[n]`.
    """

    def __init__(self, port: int, num_links: int) -> None:
        self._target = port
        self._num_links = num_links
        self._lock = threading.Lock()
        self._process: subprocess.Popen[str] | None = None
        self.ports: list[int] = []

    @property
    def pid(self) -> int:
        """The ID of the proxy process."""
        assert self._process is not None, "the links are not open"
        return self._process.pid

    def open(self) -> None:
        """Start the proxy process, and read the ports of its links."""
        arguments = [str(self._target), str(self._num_links)]
        self._process = subprocess.Popen(
            [sys.executable, "-m", "atoll.demo.chaos.proxy", *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.ports = json.loads(self._line())

    def shape(self, links: list[int], up: Shape = HEALTHY, down: Shape = HEALTHY) -> None:
        """Change how these links behave. `up` is the direction towards the syncer."""
        self._order({"links": links, "up": asdict(up), "down": asdict(down)})

    def act(self, links: list[int], what: str) -> None:
        """Break the open connections on these links: `what` is `reset` or `half_open`."""
        self._order({"links": links, "act": what})

    def set_frozen(self, pids: list[int]) -> None:
        """Tell the proxy which processes are frozen. It resumes them if this process dies."""
        self._order({"frozen": pids})

    def close(self) -> None:
        """End the proxy process, which breaks all connections."""
        process, self._process = self._process, None
        if process is None:
            return
        assert process.stdin is not None and process.stdout is not None
        process.stdin.close()
        try:
            process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        process.stdout.close()

    def _order(self, order: dict[str, Any]) -> None:
        """Send a command to the proxy, and wait until it is acknowledged."""
        with self._lock:
            if self._process is None:
                return  # the run is over
            assert self._process.stdin is not None
            try:
                self._process.stdin.write(json.dumps(order) + "\n")
                self._process.stdin.flush()
            except OSError as error:
                raise LinksError(f"the link proxy process has died: {error}") from error
            self._line()

    def _line(self) -> str:
        assert self._process is not None and self._process.stdout is not None
        ready = wait([self._process.stdout.fileno()], ANSWER_S)
        line = self._process.stdout.readline() if ready else ""
        if not line:
            raise LinksError("the link proxy process isn't responding: see its output above")
        return line
