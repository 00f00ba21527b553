"""A scripted syncer that lends data, for the tests of batches and of streams."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import pytest
import torch
from torch import nn

import atoll
from atoll.core.messages import Granted, Position, Standing
from atoll.core.settings import ProtocolSettings
from atoll.learner import Learner, SiteOptions
from atoll.tensors import Layout
from atoll.tensors.describe import tensors_of
from learner.scripted_syncer import ScriptedSyncer, greet
from syncer.client import until

SETTINGS = ProtocolSettings(
    M=1, P=2, H=4, tau=1, receipt="keep", beat_s=0.1, silence_s=1.0, retry_s=0.05
)
LIMIT_S = 20.0


@dataclass
class Lender(ScriptedSyncer):
    """Notes the positions that it hears. Subclasses say what a learner gets."""

    lends: bool = True
    granted: dict[int, Granted] = field(default_factory=dict)
    positions: list[Position] = field(default_factory=list)
    void: set[int] = field(default_factory=set)
    """Leases that aren't sent again."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.on_hello = greet
        model = tiny(1)
        self.begin_with(Layout.from_module(model, SETTINGS.P), tensors_of(model))

    def hear(self, standing: Standing) -> None:
        self.positions += [at for at in standing.positions if at not in self.positions]
        if standing.ahead and self.lends:
            begun = {at.lease for at in self.positions} | self.void
            waiting = [lease for lease in self.granted.values() if lease.lease not in begun]
            for _ in range(self.num_to_grant(standing.ahead, len(waiting))):
                lease = self.new_lease(len(self.granted) + 1)
                self.granted[lease.lease] = lease
                waiting.append(lease)
            if waiting:
                self.say(leases=tuple(waiting))

    def num_to_grant(self, num_wanted: int, num_waiting: int) -> int:
        raise NotImplementedError

    def new_lease(self, number: int) -> Granted:
        raise NotImplementedError

    @property
    def told(self) -> list[tuple[int, str, bool]]:
        """Each lease, position and whether it was finished, in order and without repeats."""
        return list(dict.fromkeys((at.lease, at.position, at.finished) for at in self.positions[:]))


def tiny(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 4))


@pytest.fixture
def join(syncer: Lender) -> Iterator[Callable[[], Learner]]:
    made: list[Learner] = []

    def joined() -> Learner:
        options = SiteOptions(join_s=LIMIT_S)
        made.append(atoll.join(tiny(), invite=syncer.invite, name="ann", options=options))
        return made[-1]

    yield joined
    for learner in made:
        learner.close(0.0)


def wait(condition: Callable[[], bool]) -> None:
    until(condition, "what the test waits for", LIMIT_S)
