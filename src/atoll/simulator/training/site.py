"""How a caller describes the sites of a simulated run."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from torch import Tensor

from atoll.core.settings import SettingsError
from atoll.simulator.network import Link
from atoll.tensors.pieces import Piece

FailureKind = Literal["killed", "cut off", "hung", "miscounting"]
MEGABIT_BYTES = 1e6 / 8


@dataclass(frozen=True, slots=True)
class Failure:
    """Something that goes wrong at a site, in simulated seconds from the run's start."""

    kind: FailureKind
    """A `killed` site comes back with a fresh optimizer. One that is `cut off` trains on alone. A
    `hung` one takes no steps. A `miscounting` one claims 50 times the rows that it trains."""
    at_s: float
    for_s: float = math.inf

    def __post_init__(self) -> None:
        if self.kind not in get_args(FailureKind):
            kinds = ", ".join(map(repr, get_args(FailureKind)))
            raise SettingsError(f"there is no failure {self.kind!r}: use one of {kinds}")


@dataclass(frozen=True, slots=True)
class Upload:
    """A fragment that a site is about to send. Its tensors are flat, in fp32, and on the CPU."""

    pseudo_gradient: Tensor
    """The shared model's values minus the site's, after the run's codec."""
    model: Tensor
    """The shared model's newest values."""
    last_change: Tensor
    """What the last merge has added to those."""
    version: int
    """How often this fragment has been merged."""
    progress: float
    """The run's, from 0 to 1."""
    pieces: tuple[Piece, ...]
    """Each has a tensor's `name`, and its `offset` and `stop` in the flat ones."""


@dataclass(frozen=True)
class SimulatedSite:
    """A site's speed, its link, its data, and what happens to it."""

    step_s: float = 8.0
    """The seconds that it needs for the task's whole batch. Fewer rows take less."""
    up_mbit_s: float = math.inf
    """If any link has a limit, the run fits its rounds and its bits to the links."""
    down_mbit_s: float = math.inf
    latency_s: float = 0.05
    """One way."""
    overhead_s: float = 0.4
    """What each transfer of a fragment takes beyond its bytes."""
    joins_at_s: float = 0.0
    failures: Sequence[Failure] = ()
    rows: Sequence[int] | Tensor | None = None
    """The indices of its own rows in the task's data. By default, each site has a random shard."""
    batch_size: int | None = None
    """For an `endless` loop: the rows in its steps, if they aren't the task's."""
    is_guest: bool = False
    sends: Callable[[Upload], Tensor] | None = None
    """Returns what the site sends in place of its pseudo-gradient, to try a lie."""

    def __post_init__(self) -> None:
        for name in ("step_s", "up_mbit_s", "down_mbit_s"):
            if not getattr(self, name) > 0:
                raise SettingsError(f"a site has {name} = {getattr(self, name)}: set it above 0")
        if isinstance(self.failures, Failure):
            raise SettingsError("a site's failures are a list: write failures=[Failure(...)]")

    @property
    def link(self) -> Link:
        """The simulated world has 0 for a link without a limit."""
        up, down = (
            rate * MEGABIT_BYTES if rate < math.inf else 0.0
            for rate in (self.up_mbit_s, self.down_mbit_s)
        )
        return Link(self.latency_s, up_bytes_s=up, down_bytes_s=down, bulk_s=self.overhead_s)
