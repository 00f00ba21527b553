"""Runs mergers as Ray actors, one on each machine of a cluster, if `[service] ray` is set.

A *merger* is a worker of the syncer that does the arithmetic for some of the model's *tiles*
(chunks of its weights). The syncer calls `connect` and `start_actors`, and gets a `MergerActor` for
each machine, which forwards calls to the `_Actor` there.

Ray only starts the mergers and carries their calls. Tensors travel through the run's bucket,
because Ray's object store costs four times as much per byte as a TLS socket. Actors aren't
restarted: if one is lost, the syncer restarts its service with the machines that are available by
then. The actors end with the syncer.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from msgspec.structs import replace

from atoll.common import machine
from atoll.common.store.interface import Blobs
from atoll.common.store.listing import own_names
from atoll.common.store.log.reader import LOG
from atoll.common.store.places import store_at
from atoll.syncer.merger import MergerFailed, MergerLost
from atoll.syncer.merger.orders import STORE_FAILED, Failure, MergerSetup
from atoll.syncer.merger.process import MAX_CALLS

CONNECT_S = 10.0
CREDENTIAL_PREFIXES = ("AWS_", "GOOGLE_", "AZURE_")
"""The prefixes of the environment variables with bucket credentials, which the actors inherit."""

log = logging.getLogger("atoll.syncer")


class _Actor:
    """Wraps a `Merger` in Ray's worker process, and returns failures as values."""

    def __init__(self, setup: MergerSetup, last_entry: str, credentials: dict[str, str]) -> None:
        """`last_entry` names the newest file in the run's log. `credentials` are environment
        variables from the syncer's machine.
        """
        from atoll.syncer.merger.merger import Merger

        os.environ.update(credentials | dict(os.environ))  # this machine's own take precedence
        blobs, self._store = store_at(setup.store), setup.store
        # Check that this machine sees that log entry, or a later one. Read the entry by name first,
        # because a network disk may return an outdated listing.
        self._sees_run = bool(blobs.get(last_entry) or own_names(blobs, LOG, after=last_entry))
        # Limit the outer momentum in memory by this machine's size, not by the syncer's.
        state_bytes = int(machine.STATE_SHARE * machine.memory_bytes())
        self._merger = Merger(replace(setup, state_bytes=state_bytes), blobs)

    def call(self, method: str, *args: Any) -> Any:
        if not self._sees_run:
            fix = "mount that folder at the same path on every machine, or use a bucket"
            return Failure(STORE_FAILED, f"it can't see the run in {self._store}: {fix}")
        try:
            return getattr(self._merger, method)(*args)
        except MergerFailed as error:
            return Failure(error.code, str(error))


class MergerActor:
    """A `MergerHandle` for a merger that runs as a Ray actor."""

    def __init__(self, actor: Any, name: str) -> None:
        self._actor, self._name = actor, name

    def call(self, method: str, *args: Any) -> Future[Any]:
        """Start one of `MergerCalls` in the actor."""
        result = Future[Any]()
        started = self._actor.call.remote(method, *args).future()
        started.add_done_callback(partial(self._finished, result))
        return result

    def _finished(self, result: Future[Any], started: Future[Any]) -> None:
        error = started.exception()
        if error is not None:
            why = " ".join(str(error).split())[-400:]  # the end of Ray's traceback, on one line
            if "No module named" in str(error) or "pickle.loads" in str(error):
                why += ": install the same version of Atoll on every machine of the cluster"
            result.set_exception(MergerLost(f"{self._name} is lost: {why}"))
            return
        answer = started.result()
        if isinstance(answer, Failure):
            result.set_exception(MergerFailed(answer.code, f"{self._name}: {answer.sentence}"))
        else:
            result.set_result(answer)

    def hand_over(self, connection: socket.socket, number: int, lane: int) -> None:
        """Close the connection: actors exchange tiles through the bucket, not with learners."""
        connection.close()

    def close(self) -> None:
        """Kill the actor."""
        import ray

        ray.kill(self._actor)


def connect(address: str) -> None:
    """Connect this process to a Ray cluster. Raises ValueError with advice if that fails."""
    try:
        import ray
    except ImportError as error:
        raise ValueError("[service] ray needs Ray: run pip install 'ray[client]'") from error
    on_sigterm = signal.getsignal(signal.SIGTERM)
    try:
        host_and_port = address.rpartition("/")[2]  # without a scheme such as ray://
        head = urlsplit(f"//{host_and_port}")
        if head.port:  # try it ourselves first, because Ray would keep trying for minutes
            socket.create_connection((head.hostname, head.port), CONNECT_S).close()
        if not ray.is_initialized():
            ray.init(address, logging_level=logging.WARNING)
    except (OSError, ValueError) as error:
        raise ValueError(
            f"can't reach the Ray cluster at {address!r} ({error}): start it with `ray start "
            "--head`, or correct [service] ray"
        ) from error
    with suppress(ValueError):  # signal handlers can only be changed on the main thread
        # Ray's handler would exit without a last snapshot.
        signal.signal(signal.SIGTERM, on_sigterm)
    if not _machines():
        raise ValueError(f"the Ray cluster at {address!r} has no CPUs: add a machine to it")


def _machines() -> list[Any]:
    import ray

    return [node for node in ray.nodes() if node["Alive"] and node["Resources"].get("CPU")]


def cluster_memory_bytes() -> int:
    """The memory that all mergers have together. The smallest machine decides, since all get the
    same share of the tiles.
    """
    sizes = [node["Resources"]["memory"] for node in _machines()]
    return int(len(sizes) * min(sizes, default=0))


def start_actors(setup: MergerSetup, blobs: Blobs) -> list[MergerActor]:
    """Start a merger on each machine that has CPUs."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    nodes = _machines()
    if not nodes:
        raise MergerLost("the Ray cluster has no machine with CPUs left")
    # The actor reserves no CPUs, so that Ray never leaves it queued. Don't run other work on these
    # machines.
    actor_class = ray.remote(num_cpus=0, max_concurrency=MAX_CALLS)(_Actor)
    credentials = {
        name: value for name, value in os.environ.items() if name.startswith(CREDENTIAL_PREFIXES)
    }
    last_entry = own_names(blobs, LOG)[-1]  # the newest file in the run's log
    actors = []
    for number, node in enumerate(sorted(nodes, key=lambda node: node["NodeID"])):
        threads = max(setup.num_threads, int(node["Resources"]["CPU"]))
        node_setup = replace(
            setup,
            number=number,
            num_mergers=len(nodes),
            num_threads=threads,
            scratch="",  # use that machine's temporary folder
        )
        place = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
        name = f"merger {number} on {node['NodeManagerHostname']}"
        actor = actor_class.options(scheduling_strategy=place).remote(
            node_setup, last_entry, credentials
        )
        actors.append(MergerActor(actor, name))
    log.info("started a merger on each of the %d machines of the Ray cluster", len(actors))
    return actors
