"""Parts on a Ray cluster, as detached actors (`ray_actors.py`).

This uses Ray's client and not its Jobs, because a job's environment shows in `ps` and on the
dashboard. Secrets travel as the arguments of a call instead. Without a store, the syncer stays on
the head node, which has a fixed address and a disk.
"""

from __future__ import annotations

import json
import logging
import queue
import socket
import threading
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

from atoll import threads
from atoll.common.protocol.addresses import Address
from atoll.deleting import REMOTE_NAMES
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.engines import Engine, ray_actors
from atoll.launcher.engines.answers import Leftover, leftovers_in
from atoll.launcher.engines.calls import CALL_S, EngineError, last_line
from atoll.launcher.node.part import PART, STOP_S, Part, PartState, script_of
from atoll.launcher.node.state import node_state_in
from atoll.launcher.node.tunnel import CONNECT_S
from atoll.launcher.scripts import function_call

HEAD = "node:__internal_head__"
CLIENT_PORT = 10001
LITTLE = 0.001
"""An amount of a resource that only says where to run."""
TRIES, ANSWER_S = 3, 45.0
"""How often to ask the head for a session, and how long to wait each time."""


class Ray(Engine):
    """See `Engine`."""

    supported_keys = ("options",)

    def __init__(self, on: str, run: str, folder: RunFolder) -> None:
        super().__init__(on, run, folder)
        host, _, port = self.target.partition(":")
        self._host = "" if host == "auto" else host
        self._port = port or str(CLIENT_PORT)
        self._context: Any = None
        self._lock = threading.Lock()

    @contextmanager
    def _ray(self) -> Iterator[Any]:
        """The module `ray`, connected to this cluster. Its errors become ours."""
        try:
            import ray
        except ImportError as error:
            raise EngineError("this machine has no Ray: run pip install 'ray[client]'") from error
        try:
            with self._lock:  # two threads that enter a client's context get each other's
                if self._context is None:
                    self._context = self._connect(ray)
                with self._context if self._host else nullcontext():
                    yield ray
        except EngineError:
            raise
        except (ray.exceptions.RayError, OSError, RuntimeError, ValueError, ImportError) as error:
            self.close()
            raise EngineError(
                f"can't use the Ray cluster ({last_line(str(error))}): check its address and "
                "token, and that it has the same versions of Python and Ray as this machine"
            ) from error

    def _connect(self, ray: Any) -> Any:
        ray.cloudpickle.register_pickle_by_value(ray_actors)
        ray.cloudpickle.register_pickle_by_value(threads)
        quiet = {"log_to_driver": False, "logging_level": logging.ERROR}
        if not self._host:
            return ray.init("auto", namespace=f"atoll-{self.run}", **quiet)
        socket.create_connection((self._host, int(self._port)), CONNECT_S).close()  # fails sooner
        address = f"ray://{self._host}:{self._port}"
        answers = queue.SimpleQueue[Any]()

        def connect() -> None:
            namespace = f"atoll-{self.run}"
            answers.put(ray.init(address, namespace=namespace, allow_multiple=True, **quiet))

        # Now and then the head fails to start its server for a client, which then hangs for ever.
        for _ in range(TRIES):
            threads.new_thread("ray", connect, on_crash=answers.put).start()
            with suppress(queue.Empty):
                answer = answers.get(timeout=ANSWER_S)
                if isinstance(answer, Exception):
                    raise answer
                return answer
        raise TimeoutError(f"{address} didn't answer within {TRIES * ANSWER_S:g} s")

    def close(self) -> None:
        context, self._context = self._context, None
        if context is not None:
            context.disconnect()

    def _ask(self, name: str, method: str, *arguments: object) -> Any:
        """Call a part's actor. None if there is none."""
        with self._ray() as ray:
            if name not in ray.util.list_named_actors():
                return None
            answer = getattr(ray.get_actor(name), method).remote(*arguments)
            return ray.get(answer, timeout=5 * CALL_S)  # a new actor starts first

    def _bundles(self, part: Part) -> list[dict[str, float]]:
        """The resources for each node."""
        table, is_on_head = part.table, part.is_syncer and not part.has_store
        bundle = {HEAD: LITTLE} if is_on_head else {"CPU": 1.0}
        if table.num_gpus:
            bundle["GPU"] = table.num_gpus
        if table.gpu_kind:
            bundle[f"accelerator_type:{table.gpu_kind}"] = LITTLE
        return [bundle | table.options] * table.nodes

    def _nodes(self) -> list[Any]:
        with self._ray() as ray:
            return [node for node in ray.nodes() if node["Alive"]]

    def check(self, parts: Sequence[Part]) -> list[Part]:
        nodes = [node["Resources"] for node in self._nodes()]
        for part in parts:
            bundle = self._bundles(part)[0]
            if not all(type(amount) in (int, float) for amount in bundle.values()):
                raise EngineError(f"{part.name}: options are resources, as in {{ CPU = 8 }}")
            num_able = sum(
                all(node.get(key, 0) >= n for key, n in bundle.items()) for node in nodes
            )
            if num_able < part.table.nodes and not part.table.autoscales:
                raise EngineError(
                    f"{part.name} needs {part.table.nodes} x {bundle}, but {num_able} nodes have "
                    "that: ask for less (see `ray status`), or set autoscales = true"
                )
        return list(parts)

    def render(self, part: Part) -> str:
        return f"# A placement group: {json.dumps(self._bundles(part))}\n{script_of(part)}"

    def prepare(self, part: Part, work: bytes | None) -> None:
        with self._ray() as ray:
            if part.name not in ray.util.list_named_actors():
                actor = ray.remote(ray_actors.PartActor).options(
                    name=part.name,
                    lifetime="detached",
                    num_cpus=0,
                    resources={HEAD: LITTLE},
                    max_concurrency=4,
                )
                actor.remote(self.run, part.name, STOP_S)
        self._ask(part.name, "prepare", part.to_files(work))

    def start(self, part: Part) -> None:
        self._ask(part.name, "start", self._bundles(part), part.stamp)

    def unchecked_states(self) -> dict[str, PartState]:
        with self._ray() as ray:
            names = ray.util.list_named_actors()
        found = {}
        for name in names:
            state = self._ask(name, "state")
            if state:
                phase, stamp, node = state
                why = "for free nodes" if phase == "waiting" else ""
                found[name] = PartState(phase, stamp, why, node_state_in(node))
        return found

    def logs(self, name: str, num_lines: int) -> str:
        return str(self._ask(name, "logs", num_lines) or "")

    def stop(self, name: str) -> None:
        self._ask(name, "stop")

    def remove(self, name: str) -> list[Leftover]:
        nodes = self._nodes()
        with self._ray() as ray:
            from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy as On

            bash = ray.remote(ray_actors.run_bash)
            code = function_call("folders.sh", "select_part", self.run, name)
            code += function_call("deleting.sh", "delete_part_and_log", REMOTE_NAMES)
            left = []
            for node in nodes:  # in turn, because they may share a home folder
                there = bash.options(num_cpus=0, scheduling_strategy=On(node["NodeID"], soft=True))
                for folder, files in leftovers_in(ray.get(there.remote(code), timeout=5 * CALL_S)):
                    left.append(Leftover(f"{node['NodeManagerAddress']}:{folder}", files))
            with suppress(ValueError):  # it is gone already
                ray.kill(ray.get_actor(name))
        return left

    # ------------------------------------------------------------ hosting the syncer

    def unchecked_syncer(self) -> bytes | None:
        raw: bytes | None = self._ask(SYNCER, "read", PART)
        return raw

    def route_to_syncer(self, port: int, site: Engine) -> Address:
        if self._host and site is not self:
            return Address(self._host, port)
        head = next(node for node in self._nodes() if HEAD in node["Resources"])
        return Address(head["NodeManagerAddress"], port)

    def reach(self, port: int) -> AbstractContextManager[Address]:
        return nullcontext(
            Address(self._host, port) if self._host else self.route_to_syncer(port, self)
        )
