"""The pool of threads for one direction of a link."""

from __future__ import annotations

import queue
from unittest.mock import Mock

from atoll.common.links.transfer_threads import Connection, TransferThreads


def test_pool_can_be_stopped_by_one_of_its_own_threads() -> None:
    """An export's reader closes when nothing refers to it. The last reference may be in a task."""
    outcomes = queue.SimpleQueue[BaseException | None]()
    pool = TransferThreads(2, Mock, outcomes.put)

    def stop(_: Connection) -> None:
        pool.stop(5.0)
        outcomes.put(None)

    pool.submit(stop)
    assert outcomes.get(timeout=10.0) is None
