"""Mergers as Ray actors, one on each machine of a cluster.

Ray only starts them and carries their calls. Tiles travel through the run's bucket, because Ray's
object store costs four times as much per byte as a TLS socket. Actors aren't restarted: if one is
lost, the syncer starts again with the machines that are there by then. They end with the syncer.
"""

from __future__ import annotations

import logging
import socket
from concurrent.futures import Future
from functools import partial
from typing import Any

from msgspec.structs import replace

from atoll.blobs.places import store_at
from atoll.merger import MergerFailed, MergerLost, machine
from atoll.merger.orders import Assignment, Failure
from atoll.merger.process import MAX_CALLS

log = logging.getLogger("atoll.syncer")


class _Actor:
    """Runs in Ray's worker process."""

    def __init__(self, assignment: Assignment) -> None:
        from atoll.merger.merger import Merger

        state_bytes = int(machine.STATE_SHARE * machine.memory_bytes())
        self._merger = Merger(
            replace(assignment, state_bytes=state_bytes), store_at(assignment.store)
        )

    def call(self, method: str, *args: Any) -> Any:
        try:
            return getattr(self._merger, method)(*args)
        except MergerFailed as error:
            return Failure(error.code, str(error))


class MergerActor:
    """See `MergerHandle`."""

    def __init__(self, actor: Any, name: str) -> None:
        self._actor, self._name = actor, name

    def call(self, method: str, *args: Any) -> Future[Any]:
        """See `MergerHandle`."""
        result = Future[Any]()
        started = self._actor.call.remote(method, *args).future()
        started.add_done_callback(partial(self._finished, result))
        return result

    def _finished(self, result: Future[Any], started: Future[Any]) -> None:
        if (error := started.exception()) is not None:
            why = " ".join(str(error).split())[-400:]
            result.set_exception(MergerLost(f"{self._name} is lost: {why}"))
        elif isinstance(found := started.result(), Failure):
            result.set_exception(MergerFailed(found.code, f"{self._name}: {found.sentence}"))
        else:
            result.set_result(found)

    def hand_over(self, connection: socket.socket, number: int, lane: int) -> None:
        """Learners don't connect to actors."""
        connection.close()

    def close(self) -> None:
        """See `MergerHandle`."""
        import ray

        ray.kill(self._actor)


def connect(address: str) -> None:
    """Connect this process to a cluster. Raises ValueError, with the fix."""
    try:
        import ray
    except ImportError as error:
        raise ValueError("[service] ray needs Ray: run pip install 'atoll[ray]'") from error
    try:
        ray.init(address, ignore_reinit_error=True, logging_level=logging.WARNING)
    except (ConnectionError, ValueError) as error:
        raise ValueError(
            f"can't reach the Ray cluster at {address!r} ({error}): start it with `ray start "
            "--head`, or correct [service] ray"
        ) from error
    if not _machines():
        raise ValueError(f"the Ray cluster at {address!r} has no CPUs: add a machine to it")


def _machines() -> list[Any]:
    import ray

    return [each for each in ray.nodes() if each["Alive"] and each["Resources"].get("CPU")]


def cluster_memory_bytes() -> int:
    """The memory that all mergers have together. The smallest machine decides, since all get the
    same share of the tiles.
    """
    sizes = [each["Resources"]["memory"] for each in _machines()]
    return int(len(sizes) * min(sizes, default=0))


def start_actors(assignment: Assignment) -> list[MergerActor]:
    """Start a merger on each machine that has CPUs."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    if not (nodes := _machines()):
        raise MergerLost("the Ray cluster has no machine with CPUs left")
    # It reserves no CPUs, so that it can't be left waiting. Don't run other work on these machines.
    kind = ray.remote(num_cpus=0, max_concurrency=MAX_CALLS)(_Actor)
    actors = []
    for number, node in enumerate(sorted(nodes, key=lambda each: each["NodeID"])):
        threads = max(assignment.num_threads, int(node["Resources"]["CPU"]))
        own = replace(
            assignment, number=number, num_mergers=len(nodes), num_threads=threads, scratch=""
        )
        place = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
        name = f"merger {number} on {node['NodeManagerHostname']}"
        actors.append(MergerActor(kind.options(scheduling_strategy=place).remote(own), name))
    log.info("started a merger on each of the %d machines of the Ray cluster", len(actors))
    return actors
