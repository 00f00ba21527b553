"""The public classes that describe a site for `atoll.simulate`: its speed, link and failures."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from torch import Tensor

from atoll.core.settings import SettingsError
from atoll.simulator.network import Link
from atoll.tensors.pieces import FragmentPiece

FailureKind = Literal["killed", "replaced", "cut off", "hung", "miscounting"]
MEGABIT_BYTES = 1e6 / 8


@dataclass(frozen=True, slots=True)
class Failure:
    """A failure of a site or the syncer. It begins `at_s` simulated seconds after the run's start,
    and lasts for `for_s`.
    """

    kind: FailureKind
    """A `killed` site restarts with a fresh optimizer, and downloads the merges that it has missed.
    A `replaced` site has also lost its disk, so it downloads the whole model. A site that is `cut
    off` keeps training without a connection. A `hung` site takes no steps. A `miscounting` site
    reports 50 times as many samples as it trains on."""
    at_s: float
    for_s: float = math.inf

    def __post_init__(self) -> None:
        if self.kind not in get_args(FailureKind):
            kinds = ", ".join(map(repr, get_args(FailureKind)))
            raise SettingsError(f"there is no failure {self.kind!r}: use one of {kinds}")


@dataclass(frozen=True, slots=True)
class Upload:
    """The argument of `SimulatedSite.sends`: a pseudo-gradient that a site is about to upload.

    All tensors cover one fragment of the model. They are flat, in fp32, and on the CPU.
    """

    pseudo_gradient: Tensor
    """The shared model's values minus the site's, after the run's codec."""
    model: Tensor
    """The shared model's newest values."""
    last_change: Tensor
    """What the last merge added to the shared model's values."""
    version: int
    """How often this fragment has been merged."""
    progress: float
    """The run's progress, from 0 to 1."""
    pieces: tuple[FragmentPiece, ...]
    """Where the parameters are in the flat tensors: each has a `name`, `offset` and `stop`."""


@dataclass(frozen=True)
class SimulatedSite:
    """A site for `atoll.simulate`: its speed, its link, its data, and its failures."""

    step_s: float = 8.0
    """Seconds per step with the task's whole batch. A smaller batch takes proportionally less."""
    up_mbit_s: float = math.inf
    """The upload bandwidth. If any link has a limit, the run adapts its round length and its
    compression to the links."""
    down_mbit_s: float = math.inf
    latency_s: float = 0.05
    """The one-way latency to the syncer."""
    overhead_s: float = 0.4
    """A fixed time that is added to each transfer of a fragment."""
    joins_at_s: float = 0.0
    failures: Sequence[Failure] = ()
    rows: Sequence[int] | Tensor | None = None
    """The indices of the site's samples in `Task.data`. By default, it gets a random shard."""
    batch_size: int | None = None
    """The site's batch size, if it differs from the task's. For an `endless` loop."""
    is_guest: bool = False
    sends: Callable[[Upload], Tensor] | None = None
    """Simulates a dishonest site: returns what the site uploads instead of its pseudo-gradient."""

    def __post_init__(self) -> None:
        for name in ("step_s", "up_mbit_s", "down_mbit_s"):
            if not getattr(self, name) > 0:
                raise SettingsError(f"a site has {name} = {getattr(self, name)}: set it above 0")
        if isinstance(self.failures, Failure):
            raise SettingsError("a site's failures are a list: write failures=[Failure(...)]")

    @property
    def link(self) -> Link:
        """The site's link in the simulator's units: bytes per second, with 0 for no limit."""
        up, down = (
            rate * MEGABIT_BYTES if rate < math.inf else 0.0
            for rate in (self.up_mbit_s, self.down_mbit_s)
        )
        return Link(self.latency_s, up_bytes_s=up, down_bytes_s=down, bulk_s=self.overhead_s)
