"""The Ray engine: runs each part (the syncer or a site) under a detached actor.

The actors are in `ray_actors.py`. Each has its part's name, in a Ray namespace for the run.

This uses Ray's client and not Ray jobs, because a Ray job's environment shows in `ps` and on Ray's
dashboard. Secrets travel as the arguments of a call instead. If the run has no bucket or shared
folder, the syncer stays on the head node, which has a fixed address and a disk.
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
from atoll.launcher.node.part import PART, STOP_S, Part, PartState
from atoll.launcher.node.start_files import files_to_start, script_of
from atoll.launcher.node.state import node_state_in
from atoll.launcher.node.tunnel import CONNECT_S
from atoll.launcher.scripts import function_call

HEAD = "node:__internal_head__"
"""The resource that only Ray's head node has."""
CLIENT_PORT = 10001
TINY_AMOUNT = 0.001
"""Requesting this much of a resource selects a node that has it, without using it up."""
NUM_TRIES = 3
"""How often to try connecting to the head node."""
INIT_TIMEOUT_S = 45.0
"""How long each of these tries waits for `ray.init`."""
RESULT_TIMEOUT_S = 5 * CALL_S
"""How long to wait for an actor or a task, which may first need time to start."""


class Ray(Engine):
    """Runs parts on a Ray cluster. `Engine` documents the methods."""

    supported_keys = ("options",)

    def __init__(self, on: str, run: str, folder: RunFolder) -> None:
        super().__init__(on, run, folder)
        host, _, port = self.target.partition(":")
        self._head_host = "" if host == "auto" else host
        """The head node. Empty for ray://auto, where this machine is itself in the cluster."""
        self._port = port or str(CLIENT_PORT)
        self._context: Any = None
        """Ray's connection to the cluster; None until the first call."""
        self._lock = threading.Lock()

    @contextmanager
    def _ray(self) -> Iterator[Any]:
        """Yield the module `ray`, connected to this cluster. Ray's errors become EngineError."""
        try:
            import ray
        except ImportError as error:
            raise EngineError("this machine has no Ray: run pip install 'ray[client]'") from error
        try:
            with self._lock:  # Ray's client contexts aren't thread-safe
                if self._context is None:
                    self._context = self._connect(ray)
                # Entering a client's context selects its cluster: a run may use several clusters.
                with self._context if self._head_host else nullcontext():
                    yield ray
        except EngineError:
            raise
        except (ray.exceptions.RayError, OSError, RuntimeError, ValueError, ImportError) as error:
            self.close()  # so that the next call connects again
            raise EngineError(
                f"can't use the Ray cluster ({last_line(str(error))}): check its address and "
                "token, and that it has the same versions of Python and Ray as this machine"
            ) from error

    def _connect(self, ray: Any) -> Any:
        """Connect to the cluster, and return Ray's context."""
        # Send the code of these modules along, because the cluster may not have Atoll installed.
        ray.cloudpickle.register_pickle_by_value(ray_actors)
        ray.cloudpickle.register_pickle_by_value(threads)
        quiet = {"log_to_driver": False, "logging_level": logging.ERROR}
        if not self._head_host:
            return ray.init("auto", namespace=f"atoll-{self.run}", **quiet)
        # With a wrong address, this fails much sooner than `ray.init` would.
        socket.create_connection((self._head_host, int(self._port)), CONNECT_S).close()
        address = f"ray://{self._head_host}:{self._port}"
        answers = queue.SimpleQueue[Any]()

        def connect() -> None:
            namespace = f"atoll-{self.run}"
            answers.put(ray.init(address, namespace=namespace, allow_multiple=True, **quiet))

        # Now and then the head fails to start its server for a client, which then hangs forever.
        # So each try runs in a thread that we can abandon.
        for _ in range(NUM_TRIES):
            threads.new_thread("ray", connect, on_crash=answers.put).start()
            with suppress(queue.Empty):
                answer = answers.get(timeout=INIT_TIMEOUT_S)
                if isinstance(answer, Exception):
                    raise answer
                return answer
        raise TimeoutError(f"{address} didn't answer within {NUM_TRIES * INIT_TIMEOUT_S:g} s")

    def close(self) -> None:
        context, self._context = self._context, None
        if context is not None:
            context.disconnect()

    def _call_actor(self, name: str, method: str, *arguments: object) -> Any:
        """Call a method of the part's actor, and return its result; None if there is no actor."""
        with self._ray() as ray:
            if name not in ray.util.list_named_actors():
                return None
            answer = getattr(ray.get_actor(name), method).remote(*arguments)
            return ray.get(answer, timeout=RESULT_TIMEOUT_S)

    def _bundles(self, part: Part) -> list[dict[str, float]]:
        """The bundles of the part's placement group: the resources for each of its nodes.

        For 2 nodes with 8 GPUs each, that is `[{"CPU": 1.0, "GPU": 8}] * 2`. The user's `options`
        add resources, or replace these amounts.
        """
        settings = part.table  # the part's table in the run file
        is_on_head = part.is_syncer and not part.has_store  # no bucket or shared folder
        bundle = {HEAD: TINY_AMOUNT} if is_on_head else {"CPU": 1.0}
        if settings.num_gpus:
            bundle["GPU"] = settings.num_gpus
        if settings.gpu_kind:
            bundle[f"accelerator_type:{settings.gpu_kind}"] = TINY_AMOUNT
        return [bundle | settings.options] * settings.nodes

    def _live_nodes(self) -> list[Any]:
        with self._ray() as ray:
            return [node for node in ray.nodes() if node["Alive"]]

    def check(self, parts: Sequence[Part]) -> list[Part]:
        nodes = [node["Resources"] for node in self._live_nodes()]
        for part in parts:
            bundle = self._bundles(part)[0]
            if not all(type(amount) in (int, float) for amount in bundle.values()):
                raise EngineError(f"{part.name}: options are resources, as in {{ CPU = 8 }}")
            num_fitting = sum(
                all(node.get(key, 0) >= n for key, n in bundle.items()) for node in nodes
            )
            if num_fitting < part.table.nodes and not part.table.autoscales:
                raise EngineError(
                    f"{part.name} needs {part.table.nodes} x {bundle}, but {num_fitting} nodes "
                    "have that: ask for less (see `ray status`), or set autoscales = true"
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
                    resources={HEAD: TINY_AMOUNT},
                    max_concurrency=4,  # so that it still answers while `stop` waits
                )
                actor.remote(self.run, part.name, STOP_S)
        self._call_actor(part.name, "prepare", files_to_start(part, work))

    def start(self, part: Part) -> None:
        self._call_actor(part.name, "start", self._bundles(part), part.stamp)

    def fetch_raw_states(self) -> dict[str, PartState]:
        with self._ray() as ray:
            names = ray.util.list_named_actors()
        found = {}
        for name in names:
            state = self._call_actor(name, "state")
            if state:  # None if the actor has been removed meanwhile
                # The stamp identifies the part's configuration.
                phase, stamp, state_json = state
                waits_for = "for free nodes" if phase == "waiting" else ""
                found[name] = PartState(phase, stamp, waits_for, node_state_in(state_json))
        return found

    def logs(self, name: str, num_lines: int) -> str:
        return str(self._call_actor(name, "logs", num_lines) or "")

    def stop(self, name: str) -> None:
        self._call_actor(name, "stop")

    def remove(self, name: str) -> list[Leftover]:
        """Delete the part's files on every node, since it may have run on any. Kill its actor."""
        nodes = self._live_nodes()
        with self._ray() as ray:
            from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

            bash = ray.remote(ray_actors.run_bash)
            # Bash code that deletes Atoll's own files, and lists the other files that are left.
            code = function_call("folders.sh", "select_part", self.run, name)
            code += function_call("deleting.sh", "delete_part_and_log", REMOTE_NAMES)
            left = []
            for node in nodes:  # one by one, because they may share a home folder
                on_node = NodeAffinitySchedulingStrategy(node["NodeID"], soft=True)
                task = bash.options(num_cpus=0, scheduling_strategy=on_node).remote(code)
                for folder, files in leftovers_in(ray.get(task, timeout=RESULT_TIMEOUT_S)):
                    left.append(Leftover(f"{node['NodeManagerAddress']}:{folder}", files))
            with suppress(ValueError):  # the actor is gone already
                ray.kill(ray.get_actor(name))
        return left

    # ------------------------------------------------------------ hosting the syncer

    def fetch_syncer_json(self) -> bytes | None:
        raw: bytes | None = self._call_actor(SYNCER, "read", PART)
        return raw

    def route_to_syncer(self, port: int, site: Engine) -> Address:
        # A site outside this cluster takes the user's address of the head node. Inside the cluster,
        # the head node may only be reachable at the address that Ray itself uses.
        if self._head_host and site is not self:
            return Address(self._head_host, port)
        head = next(node for node in self._live_nodes() if HEAD in node["Resources"])
        return Address(head["NodeManagerAddress"], port)

    def connect_to_syncer(self, port: int) -> AbstractContextManager[Address]:
        return nullcontext(
            Address(self._head_host, port) if self._head_host else self.route_to_syncer(port, self)
        )
