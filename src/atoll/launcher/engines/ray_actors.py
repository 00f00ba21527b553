"""The Ray actors that keep a part (the syncer or a site) running, for the engine in `ray.py`.

A `PartActor` lives on the head node. It reserves the part's nodes as a placement group, and starts
a `NodeActor` on each, which runs the part's `start.sh`. If a script fails or a node is lost, the
`PartActor` starts over, with whichever nodes the cluster has by then. Its phase is one of:

    stopped   before `start`, after `stop`, or if the actor's thread has crashed
    waiting   the placement group hasn't got its nodes for some seconds
    running   from `start` on, unless it is waiting. This includes the pauses between restarts
    over      the script has exited with `DONE`
    failed    the script has exited with `NEEDS_USER`

Atoll may not be installed on the cluster until the part's setup has run. So this module and
`atoll.threads` are pickled by value. They must not import anything else from Atoll.
"""

from __future__ import annotations

import os
import subprocess
import threading
import time
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Any

from atoll.threads import new_thread

POLL_S = 1.0
KEPT_LINES = 5000
"""How many of the log's last lines a `PartActor` keeps."""
MAX_READ_BYTES = 1 << 24
"""The most output that one poll reads from a node's log."""
DONE, NEEDS_USER = 0, 2
"""The exit codes of `start.sh` after which a restart is pointless: the part has finished, or the
user has to fix something.
"""


def run_bash(code: str) -> bytes:
    """Run Bash code on this node, and return what it has printed."""
    return subprocess.run(["bash", "-c", code], stdout=subprocess.PIPE, check=True).stdout


class NodeActor:
    """Runs a part's `start.sh` on one node. The script stops if this actor dies."""

    def address(self) -> str:
        """This node's IP address."""
        import ray

        return str(ray.util.get_node_ip_address())

    def begin(self, run: str, name: str, files: dict[str, bytes], env: dict[str, str]) -> None:
        """Write the part's files into `~/.atoll/RUN/NAME`, and start the script.

        Call this before `poll`, which uses the attributes that are set here.
        """
        import ray

        home = Path.home() / ".atoll" / run / name
        home.mkdir(0o700, parents=True, exist_ok=True)
        for file, body in files.items():
            (home / file).write_bytes(body)
        # The syncer may connect to Ray itself, to start its mergers as actors. With these two
        # variables, Ray would mistake it for this worker process.
        inherited = {
            key: value
            for key, value in os.environ.items()
            if key not in ("RAY_JOB_ID", "RAY_RAYLET_PID")
        }
        inherited["RAY_ADDRESS"] = ray.get_runtime_context().gcs_address
        self._state_file = home / "state.json"
        self._log = (home / "log").open("a+b")
        self._log_offset = self._log.tell()
        self._process = subprocess.Popen(
            ["bash", str(home / "start.sh"), "tied"],  # "tied": it stops when its stdin closes
            stdin=subprocess.PIPE,
            stdout=self._log,
            stderr=self._log,
            env=inherited | env | {"ATOLL_CAN_MOVE": "1"},  # we can restart it on another node
            start_new_session=True,
        )

    def poll(self, has_to_stop: bool) -> tuple[int | None, str, str]:
        """Return the script's exit code (None while it runs), its new output, and `state.json`.

        With `has_to_stop`, this first closes the script's standard input, which makes it stop.
        """
        assert self._process.stdin is not None
        if has_to_stop:
            self._process.stdin.close()
        code = self._process.poll()
        text = os.pread(self._log.fileno(), MAX_READ_BYTES, self._log_offset)
        self._log_offset += len(text)
        state = ""
        with suppress(OSError):
            state = self._state_file.read_text(encoding="utf-8")
        return code, text.decode(errors="replace"), state


class PartActor:
    """Restarts a part until it is done, and holds its files, its state and its recent log."""

    def __init__(self, run: str, name: str, stop_s: float) -> None:
        self._run = run
        self._name = name
        self._stop_s = stop_s
        """How long the nodes get to exit after they were told to stop."""
        self._files: dict[str, bytes] = {}
        """The files to write on each node, such as `start.sh`, by name."""
        self._log_lines: deque[str] = deque(maxlen=KEPT_LINES)
        """The recent output of all nodes."""
        self._stopping = threading.Event()
        """Set by `stop`, and cleared by the next `start`."""
        self._thread: threading.Thread | None = None
        """Runs `_keep_running`. It writes the phase and the node's state, which `state` reads."""
        self._phase = "stopped"
        """One of the phases in the table above."""
        self._stamp = ""
        """Identifies the configuration that was started. The actor only stores it for `state`."""
        self._state_json = ""
        """The text of the first node's `state.json`, which says how its command is doing."""

    def prepare(self, files: dict[str, bytes]) -> None:
        """Keep these files for the next start."""
        self._files.update(files)

    def read(self, file: str) -> bytes:
        """The contents of a file that `prepare` has stored."""
        return self._files[file]

    def state(self) -> tuple[str, str, str]:
        """The `phase` and `stamp` for a `PartState`, and the first node's `state.json`."""
        return self._phase, self._stamp, self._state_json

    def logs(self, num_lines: int) -> str:
        """The end of the log."""
        return "".join(list(self._log_lines)[-num_lines:])

    def start(self, bundles: list[dict[str, float]], stamp: str) -> None:
        """Keep the part running, on a node for each bundle of resources."""
        if self._thread is None or not self._thread.is_alive():
            self._stopping.clear()
            self._phase = "running"
            self._stamp = stamp
            self._state_json = ""
            self._thread = new_thread(
                "keep", lambda: self._keep_running(bundles), on_crash=self._crashed
            )
            self._thread.start()

    def stop(self) -> None:
        """Stop the part, and wait until it has."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.join()

    def _crashed(self, error: Exception) -> None:
        self._log_lines.append(f"atoll: can't keep {self._name} running: {error!r}\n")
        self._phase = "stopped"

    def _keep_running(self, bundles: list[dict[str, float]]) -> None:
        """Reserve nodes and run the script, again and again, until it ends for good or `stop`."""
        import ray

        code = None  # the script's last exit code
        while code not in (DONE, NEEDS_USER) and not self._stopping.wait(POLL_S):
            group = ray.util.placement_group(bundles, "STRICT_SPREAD")  # one bundle on each node
            try:
                while not group.wait(5 * POLL_S) and not self._stopping.is_set():
                    self._phase = "waiting"
                self._phase = "running"
                code = None if self._stopping.is_set() else self._run_on(group, bundles)
            except ray.exceptions.RayError as error:
                self._log_lines.append(f"atoll: a node is lost ({error}); starting again\n")
            finally:
                ray.util.remove_placement_group(group)  # this also ends the NodeActors
        final_phases: dict[int | None, str] = {DONE: "over", NEEDS_USER: "failed"}
        self._phase = final_phases.get(code, "stopped")

    def _run_on(self, group: Any, bundles: list[dict[str, float]]) -> int | None:
        """Run the script once on all nodes of a placement group, and return its exit code."""
        import ray
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        nodes = [
            ray.remote(NodeActor)
            .options(
                num_cpus=0,
                num_gpus=bundle.get("GPU", 0),
                scheduling_strategy=PlacementGroupSchedulingStrategy(group, rank),
            )
            .remote()
            for rank, bundle in enumerate(bundles)
        ]
        master = ray.get(nodes[0].address.remote())
        for rank, node in enumerate(nodes):
            env = {"NODE_RANK": str(rank), "MASTER_ADDR": master} if len(nodes) > 1 else {}
            ray.get(node.begin.remote(self._run, self._name, self._files, env))
        return self._poll_until_exit(nodes)

    def _poll_until_exit(self, nodes: list[Any]) -> int | None:
        """Collect the nodes' output until all have exited. If one fails, stop the others.

        Returns `NEEDS_USER` if any node has exited with that code, and otherwise the first node's
        exit code. That is None if the node hasn't exited within `_stop_s` of being told to stop.
        """
        import ray

        codes: list[int | None] = [None]  # each node's exit code; None while it is running
        until_s = float("inf")  # no deadline until the nodes are told to stop
        while None in codes and time.monotonic() < until_s:
            time.sleep(POLL_S)
            has_failed = any(code not in (None, DONE) for code in codes)
            has_to_stop = self._stopping.is_set() or has_failed
            if has_to_stop:
                until_s = min(until_s, time.monotonic() + self._stop_s)
            polls = ray.get([node.poll.remote(has_to_stop) for node in nodes])
            codes, outputs, states = map(list, zip(*polls, strict=True))
            self._state_json = states[0]
            for output in reversed(outputs):  # the first node's lines come last
                self._log_lines.extend(output.splitlines(keepends=True))
        return NEEDS_USER if NEEDS_USER in codes else codes[0]
