"""Runs an `atoll` command in a process that can simulate faults for `atoll chaos`.

    python -m atoll.demo.chaos.victim ORDERS NAME learner --invite ...

ORDERS is the folder in which the injector creates a file to order a fault (see `orders.py`), and
NAME is this process's name. This module patches the clock, the disk and what a learner uploads. The
commands themselves know nothing about fault injection, so a *lie* (a falsified pseudo-gradient)
goes through encoding and the syncer's checks like an honest one.
"""

from __future__ import annotations

import runpy
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from atoll.demo.chaos.orders import DiskOnOrders, announce, jump_on_orders, kind_in, order_for
from atoll.learner.distributed.tasks import CutOperation
from atoll.learner.learner import Learner
from atoll.learner.transfers import Transfers
from atoll.tensors.tile_files import TileFile

BOAST_FACTOR = 60
"""The factor by which the `boast` fault inflates token counts. It is just below the syncer's limit.
"""


def _noise(work: Tensor) -> Tensor:
    """Noise 9 times as large as `work`. The seed is fixed, as fresh noise would average out."""
    return 9 * work.std() * torch.randn(work.shape, generator=torch.Generator().manual_seed(1))


LIES: dict[str, Callable[[Tensor], Tensor]] = {
    "opposite": lambda work: -9 * work,
    "noise": _noise,
    "boast": torch.zeros_like,
}
"""For each kind of lie, a function from the honest pseudo-gradient to the one that is sent."""


def lie_on_orders(orders: Path, name: str) -> None:
    """Patch this process's learner to falsify its uploads while a lie is ordered."""
    order = order_for(orders, name)
    honest_tiles, step = Transfers.wait_for_tiles, Learner.step

    def falsified_tiles(self: Transfers, operation: CutOperation) -> list[TileFile]:
        payload, kind = honest_tiles(self, operation), kind_in(order)
        if kind not in LIES or operation.id is None:
            return payload
        return [TileFile.of(file.codec, LIES[kind](file.values())) for file in payload]

    def boasting_step(self: Learner, *, tokens: Any, **more: Any) -> bool:
        return step(
            self, tokens=BOAST_FACTOR * tokens if kind_in(order) == "boast" else tokens, **more
        )

    Transfers.wait_for_tiles = falsified_tiles  # type: ignore[method-assign]
    Learner.step = boasting_step  # type: ignore[method-assign]


if __name__ == "__main__":
    folder, who = Path(sys.argv.pop(1)), sys.argv.pop(1)
    announce(folder, who)
    jump_on_orders(folder, who)
    lie_on_orders(folder, who)
    with mock.patch("atoll.common.store.folder.Disk", partial(DiskOnOrders, folder)):
        runpy.run_module("atoll", run_name="__main__")
