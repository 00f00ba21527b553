"""Runs on a local Ray cluster of three machines, in the folder that its argument names.

`test_on_ray.py` starts this in a network of its own.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import ray
from ray.cluster_utils import Cluster

from atoll.common.protocol.invite import invite_to
from atoll.common.store.log.reader import blobs_of, read_run
from atoll.common.store.log.versions import stored_model
from atoll.syncer.main import STOPPED, SyncerProcess
from atoll.syncer.merger.pool import MergerPool
from atoll.syncer.options import SyncerOptions
from syncer.client import RUN, SECRET, until
from syncer.merger import counting


def add_node(cluster: Cluster, **more: bool) -> Any:
    """Ray gives a node's agents 15 s to start, which isn't always enough on busy cores."""
    start = partial(cluster.add_node, num_cpus=1, object_store_memory=80 << 20, **more)
    for _ in range(4):
        with suppress(Exception):  # Ray raises just that
            return start()
    return start()


def main(root: Path) -> None:
    cluster = Cluster()
    add_node(cluster, include_dashboard=False, no_monitor=True)
    node, _ = add_node(cluster), add_node(cluster)
    settings, blobs = counting.settings(ray=cluster.address), blobs_of(root, RUN)

    def remove_node(pool: MergerPool) -> None:
        assert len(pool.mergers) == 3
        cluster.remove_node(node, allow_graceful=False)

    def train() -> None:
        try:
            until(lambda: blobs.names("log"), "a run", 300.0)
            counter = counting.Counter(invite_to(RUN, (), "", SECRET, str(root / RUN)))
            counter.train(8)
            counter.finish(blobs)
        finally:
            os.kill(os.getpid(), signal.SIGTERM)

    counting.interrupt_merge(3, remove_node)
    with ThreadPoolExecutor() as threads:
        training = threads.submit(train)
        options = SyncerOptions(root, SECRET, new=True, uses_mailbox=True)
        assert SyncerProcess(settings, options).run() == STOPPED
        training.result()
    chains = stored_model(read_run(blobs)).chains.values()
    assert {each.newest.num_spares for each in chains} == {2}, "two machines are left"
    ray.shutdown()  # Ray ends a process with exit code 1 if its cluster goes first


if __name__ == "__main__":
    logging.basicConfig(level="INFO", format="%(asctime)s %(message)s")
    main(Path(sys.argv[1]))
