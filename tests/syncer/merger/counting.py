"""A run whose result is known exactly: each step adds `STEP` to every weight, and the outer
optimizer applies all work once. So a pseudo-gradient that is lost, or merged twice, shows in the
model.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

import atoll
from atoll.common.protocol.invite import Invite
from atoll.common.store.interface import Blobs
from atoll.core.method import weights
from atoll.launcher.model.sources import from_store
from atoll.syncer.merger.pool import MergerPool
from atoll.syncer.settings import SyncerSettings
from atoll.tensors.settings import MergeSettings, OuterSettings
from syncer.client import settings_of, until

LIMIT_S = 280.0
FIRST, STEP = 64.0, 1 / 1024
"""Small steps, so that the work of a long outage does not look like that of a broken learner."""


def settings(**service: Any) -> SyncerSettings:
    """`Counter`'s model has 64 tiles, and so gets two merger processes."""
    base = settings_of(**service)
    merge = MergeSettings("mean", OuterSettings(lr=1.0, momentum=0.0, ramp_merges=0), "fp32")
    run = replace(base.run, max_away_s=LIMIT_S)
    return replace(base, run=run, merge=merge, uplink="fp32", tile_numel=256)


class Counter:
    """The run's only learner."""

    def __init__(self, invite: Invite, name: str = "a") -> None:
        self.invite, self.num_steps = invite, 0
        self.model = nn.Sequential(*(nn.Linear(64, 32, bias=False) for _ in range(8)))
        for each in self.model.parameters():
            nn.init.constant_(each, FIRST)
        self.learner = atoll.join(self.model, invite=invite, name=name)

    def train_until(self, done: Callable[[], object], what: str) -> None:
        until(lambda: done() or self._step(), what, LIMIT_S)

    def train(self, num_merges: int) -> None:
        goal = self.learner.version + num_merges
        self.train_until(lambda: self.learner.version >= goal, "merges")

    @torch.no_grad()
    def _step(self) -> None:
        for each in self.model.parameters():
            each.add_(STEP)
        self.num_steps += 1
        assert self.learner.step(tokens=10), self.learner.why_over
        time.sleep(0.05)

    def finish(self, blobs: Blobs) -> None:
        """Leave, and check that both the learner's model and the export have every step once."""
        self.learner.close(LIMIT_S)
        expected = torch.full((32, 64), FIRST + STEP * self.num_steps)

        def is_exact() -> bool:
            tensors = from_store(self.invite, Path(), blobs).tensors
            return all(torch.equal(tensors[name], expected) for name in self.model.state_dict())

        found = {each for weight in self.model.parameters() for each in weight.unique().tolist()}
        assert found == {FIRST + STEP * self.num_steps}, (found, self.num_steps)
        until(lambda: is_exact() or time.sleep(1), f"{self.num_steps} steps are exported", LIMIT_S)


def interrupt_merge(number: int, strike: Callable[[MergerPool], None]) -> None:
    """In this process, call `strike` when only the first merger has written its part of a merge."""
    weights.MANY_ROUNDS = 1 << 30  # or the work of a long outage would be scaled down
    merge, merges = MergerPool.merge, []

    def interrupted(pool: MergerPool, order: Any) -> Any:
        merges.append(order)
        if len(merges) == number:
            pool.mergers[0].call("merge", order).result()
            strike(pool)
        return merge(pool, order)

    MergerPool.merge = interrupted  # type: ignore[assignment]
