"""Mergers do all tensor work on the syncer's side. The syncer decides, and never sees a tensor.

Each fragment is split into *tiles* of a few MB (`tensors/tiles.py`), and a merger owns some tiles
of every fragment. It receives them, merges them, and writes the result to the run's store. With two
mergers and a fragment of three tiles, a round goes like this:

    learner                     syncer                            merger 0      merger 1
    PUT tiles 0, 1, 2 ────────► lets each request in ───────────► keeps 0, 2    keeps 1
    commit ───────────────────► `check` ────────────────────────► all here      all here
                                the round closes: `measure` ────► a few sums    a few sums
                                judges them: `merge` ───────────► writes 0, 2   writes 1
                                one log entry with three digests
    GET tiles 0, 1, 2 ────────► lets each request in ───────────► sends 0, 2    sends 1

    orders.py     what the syncer and the mergers say to each other
    pool.py       the syncer's side: starts the mergers, and calls all of them (also `sums.py`)
    merger.py     one merger; `uploaded_tiles.py` holds what it has received
    momentum.py   its only state, 2 bytes per parameter
    server.py     its connections to the learners; `client.py` reads and writes one
    process.py    a merger as a process, if there is much work; `pipe.py` carries its calls
    on_ray.py     mergers on several machines

A merger keeps nothing that can't be rebuilt from the store or sent again. So there is one way to
recover: if a merger dies, the syncer restarts its service, as it would after its own crash.
"""

from __future__ import annotations


class MergerLost(Exception):
    """A merger has died or doesn't answer."""


class MergerFailed(Exception):
    """A merger couldn't complete a call. `code` is `STORE_FAILED`, `DISK_IS_FULL` or `NOT_FINITE`
    (`orders.py`).
    """

    def __init__(self, code: str, sentence: str) -> None:
        super().__init__(sentence)
        self.code = code
