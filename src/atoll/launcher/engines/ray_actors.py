"""The Ray actors that keep a part running. Ray gets their code and `atoll.threads` by value.
They use nothing else of ours, because the part's setup may be what installs Atoll.

A `PartActor` lives on the head node. It reserves the part's nodes and starts a `NodeActor` on each.
If one of them fails or is lost, it starts over, with whichever nodes there are by then.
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


def run_bash(code: str) -> bytes:
    """Run code on this node, and return what it has printed."""
    return subprocess.run(["bash", "-c", code], stdout=subprocess.PIPE, check=True).stdout


class NodeActor:
    """Runs a part's script on one node. The script stops if this actor dies."""

    def address(self) -> str:
        """This node's address."""
        import ray

        return str(ray.util.get_node_ip_address())

    def begin(self, run: str, name: str, files: dict[str, bytes], env: dict[str, str]) -> None:
        """Write the files, and start the script."""
        import ray

        home = Path.home() / ".atoll" / run / name
        home.mkdir(0o700, parents=True, exist_ok=True)
        for file, body in files.items():
            (home / file).write_bytes(body)
        # The syncer connects to Ray for its mergers, and mustn't be taken for this worker.
        own = {
            key: value
            for key, value in os.environ.items()
            if key not in ("RAY_JOB_ID", "RAY_RAYLET_PID")
        }
        own["RAY_ADDRESS"] = ray.get_runtime_context().gcs_address
        self._state_file = home / "state.json"
        self._log = (home / "log").open("a+b")
        self._read_bytes = self._log.tell()
        self._process = subprocess.Popen(
            ["bash", str(home / "start.sh"), "tied"],
            stdin=subprocess.PIPE,
            stdout=self._log,
            stderr=self._log,
            env=own | env | {"ATOLL_CAN_MOVE": "1"},
            start_new_session=True,
        )

    def poll(self, has_to_stop: bool) -> tuple[int | None, str, str]:
        """The script's exit code, what it has printed since the last call, and the node's state."""
        assert self._process.stdin is not None
        if has_to_stop:
            self._process.stdin.close()
        code = self._process.poll()
        text = os.pread(self._log.fileno(), 1 << 24, self._read_bytes)
        self._read_bytes += len(text)
        state = ""
        with suppress(OSError):
            state = self._state_file.read_text(encoding="utf-8")
        return code, text.decode(errors="replace"), state


class PartActor:
    """Holds a part's files, its state and the end of its log."""

    def __init__(self, run: str, name: str, stop_s: float) -> None:
        self._run, self._name, self._stop_s = run, name, stop_s
        self._files: dict[str, bytes] = {}
        self._lines: deque[str] = deque(maxlen=KEPT_LINES)
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._phase, self._stamp, self._node_state = "stopped", "", ""

    def prepare(self, files: dict[str, bytes]) -> None:
        """Keep these files for the next start."""
        self._files.update(files)

    def read(self, file: str) -> bytes:
        """One of the files."""
        return self._files[file]

    def state(self) -> tuple[str, str, str]:
        """The phase, the stamp, and the state of the first node."""
        return self._phase, self._stamp, self._node_state

    def logs(self, num_lines: int) -> str:
        """The end of the log."""
        return "".join(list(self._lines)[-num_lines:])

    def start(self, bundles: list[dict[str, float]], stamp: str) -> None:
        """Keep the part running, on a node for each bundle of resources."""
        if self._thread is None or not self._thread.is_alive():
            self._stopping.clear()
            self._phase, self._stamp, self._node_state = "running", stamp, ""
            self._thread = new_thread("keep", lambda: self._keep(bundles), on_crash=self._crashed)
            self._thread.start()

    def stop(self) -> None:
        """Stop the part, and wait until it has."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.join()

    def _crashed(self, error: Exception) -> None:
        self._lines.append(f"atoll: can't keep {self._name} running: {error!r}\n")
        self._phase = "stopped"

    def _keep(self, bundles: list[dict[str, float]]) -> None:
        import ray

        code = None
        while code not in (0, 2) and not self._stopping.wait(POLL_S):
            group = ray.util.placement_group(bundles, "STRICT_SPREAD")
            try:
                while not group.wait(5 * POLL_S) and not self._stopping.is_set():
                    self._phase = "waiting"
                self._phase = "running"
                code = None if self._stopping.is_set() else self._run_on(group, bundles)
            except ray.exceptions.RayError as error:
                self._lines.append(f"atoll: a node is lost ({error}); starting again\n")
            finally:
                ray.util.remove_placement_group(group)  # ends its actors
        self._phase = {0: "over", 2: "failed"}.get(code, "stopped")  # type: ignore[arg-type]

    def _run_on(self, group: Any, bundles: list[dict[str, float]]) -> int | None:
        """Run the script on all nodes. If it fails on one, stop the others."""
        import ray
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy as Within

        nodes = [
            ray.remote(NodeActor)
            .options(
                num_cpus=0, num_gpus=bundle.get("GPU", 0), scheduling_strategy=Within(group, rank)
            )
            .remote()
            for rank, bundle in enumerate(bundles)
        ]
        master = ray.get(nodes[0].address.remote())
        for rank, node in enumerate(nodes):
            env = {"NODE_RANK": str(rank), "MASTER_ADDR": master} if len(nodes) > 1 else {}
            ray.get(node.begin.remote(self._run, self._name, self._files, env))
        codes: list[int | None] = [None]
        until_s = float("inf")
        while None in codes and time.monotonic() < until_s:
            time.sleep(POLL_S)
            has_to_stop = self._stopping.is_set() or any(codes)
            if has_to_stop:
                until_s = min(until_s, time.monotonic() + self._stop_s)
            polls = ray.get([node.poll.remote(has_to_stop) for node in nodes])
            codes = [code for code, _, _ in polls]
            self._node_state = polls[0][2]
            for _, text, _ in reversed(polls):
                self._lines.extend(text.splitlines(keepends=True))
        return 2 if 2 in codes else codes[0]
