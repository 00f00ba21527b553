"""A data-parallel job on slices of chips: when slices fail and return, and what that costs.

Failures are a Poisson process per chip. If a chip fails, its whole slice is lost. It returns after
a delay from an exponentiated Weibull distribution. If a slice fails during a step, the others
finish the step and their gradients count. At the end of the step the job pauses once for everything
that has happened. Changes during the pause don't make it longer. The batch per slice is fixed, so
with fewer slices a step takes as long, but trains fewer tokens.

The published simulation names its constants, but not their values. We fitted one set to all
published cells of its goodput grid (`goodput.md` says how well), and use it for all systems and
sizes.
"""

from __future__ import annotations

import heapq
import math
import random
from dataclasses import dataclass, field
from typing import Final

YEAR_S: Final = 365.25 * 86_400


@dataclass(frozen=True, slots=True)
class ReturnDelay:
    """An exponentiated Weibull distribution: P(delay <= t) = (1 - exp(-(t / scale)^shape))^power.

    A power above 1 makes short delays rare, a shape below 1 makes long ones possible. A scale of 0
    means that a spare slice takes over at once.
    """

    scale_s: float
    shape: float
    power: float

    def draw_s(self, dice: random.Random) -> float:
        """Draw a delay."""
        below = dice.random() ** (1 / self.power)
        return self.scale_s * (-math.log1p(-below)) ** (1 / self.shape) if below < 1 else 0.0

    def mean_s(self) -> float:
        """The mean, as an average over quantiles."""
        num = 20_000
        middles = ((each + 0.5) / num for each in range(num))
        quantiles = ((-math.log1p(-(u ** (1 / self.power)))) ** (1 / self.shape) for u in middles)
        return self.scale_s * math.fsum(quantiles) / num


@dataclass(frozen=True, slots=True)
class ChipConstants:
    """How chips fail and return, and how long a job pauses for that."""

    slice_chips: int = 64
    """Chips that fail and return together: a rack with its own interconnect. It only matters for
    the capacity that is missing, which is 0.2 %."""
    step_s: float = 15.0
    """A step of a learner: tens of millions of tokens, at a trillion parameters. This is fitted. In
    a longer step more failures share a pause."""
    step_jitter: float = 0.02
    """Steps are up to this much shorter or longer, because the speed of chips varies."""
    scale_down_s: float = 18.0
    """The pause after a slice has failed: notice it, build a new mesh, restore the lost parts of
    the state from copies, compile for the new mesh. Fitted to the elastic row and to M = 8 and 16,
    together with `scale_up_s`."""
    scale_up_s: float = 13.0
    """The pause for slices that come back. It is shorter, because it is planned."""
    restart_s: float = 90.0
    """The restart of a job that isn't elastic: notice the failure, add a spare slice, start all
    processes again, and get the state from the memory of the other slices. Fitted to the two
    published cells of that row."""
    returns: ReturnDelay = field(default_factory=lambda: ReturnDelay(500.0, 0.8, 2.0))
    """When a lost slice returns: mostly within half an hour, after draining, rebooting and testing
    the machine, but sometimes after hours of repair. The mean is 15 minutes."""
    history_s: float = 86_400.0
    """Failures are simulated from this long before the start, so that the usual number of slices is
    missing then. Hardly any slice is away for longer."""


CHIPS: Final = ChipConstants()
AT_ONCE = ReturnDelay(0.0, 1.0, 1.0)


@dataclass(frozen=True, slots=True)
class Change:
    """How many slices failed and returned during some time."""

    failed: int
    returned: int


class Failures:
    """Failures and returns of one island's slices, in order of time."""

    def __init__(self, num_slices: int, fail_every_s: float, returns: ReturnDelay, seed: str):
        self.num_slices = num_slices
        self.fail_every_s = fail_every_s
        self.returns = returns
        self.num_failures = 0
        self._dice = random.Random(seed)
        self._away: dict[int, None] = {}
        self._coming: list[tuple[float, int]] = []
        self._next_failure_s = 0.0

    def begin(self, at_s: float) -> None:
        """Start with all slices."""
        self._away, self._coming = {}, []
        self._next_failure_s = at_s + self._gap_s()

    @property
    def num_present(self) -> int:
        return self.num_slices - len(self._away)

    def next_s(self) -> float:
        """The time of the next failure or return."""
        return min(self._next_failure_s, self._coming[0][0] if self._coming else math.inf)

    def next_return_s(self) -> float:
        """When the next slice returns; infinity if none is away."""
        return self._coming[0][0] if self._coming else math.inf

    def until(self, time_s: float) -> Change:
        """Go on to this time. Returns what has changed."""
        failed = returned = 0
        while (at_s := self.next_s()) <= time_s:
            if self._coming and self._coming[0][0] <= self._next_failure_s:
                del self._away[heapq.heappop(self._coming)[1]]
                returned += 1
            else:
                failed += self._fail(at_s)
        self.num_failures += failed
        return Change(failed, returned)

    def _fail(self, at_s: float) -> int:
        self._next_failure_s = at_s + self._gap_s()
        struck = self._dice.randrange(self.num_slices)
        delay_s = self.returns.draw_s(self._dice)
        if struck in self._away:
            return 0
        self._away[struck] = None
        heapq.heappush(self._coming, (at_s + delay_s, struck))
        return 1

    def _gap_s(self) -> float:
        return self._dice.expovariate(1 / self.fail_every_s)


@dataclass(frozen=True, slots=True)
class StepEnd:
    """The result of a step: the slices that finished it, and the pause that follows.

    `is_dead`: the island has lost its last slice, and all state with it. The pause ends when one is
    back and has started.
    """

    trained: int
    pause_s: float
    is_dead: bool = False


class ChipIsland:
    """The slices of one job, and its reconfigurations."""

    def __init__(self, failures: Failures, lose_s: float, gain_s: float, restart_s: float):
        self.failures = failures
        self.lose_s = lose_s
        self.gain_s = gain_s
        self.restart_s = restart_s
        self.num_active = failures.num_present
        self.num_pauses = 0
        self.paused_s = 0.0

    @property
    def num_slices(self) -> int:
        """All slices of the job, including those that are away."""
        return self.failures.num_slices

    def step_ends(self, now_s: float) -> StepEnd:
        """A step ends now: react to all failures and returns since it began."""
        change = self.failures.until(now_s)
        trained = max(0, self.num_active - change.failed)
        self.num_active = self.failures.num_present
        if self.num_active == 0:
            return self._die(now_s, trained)
        pause_s = self.lose_s if change.failed else self.gain_s if change.returned else 0.0
        self._pause(now_s, pause_s)
        return StepEnd(trained, pause_s)

    def _pause(self, now_s: float, pause_s: float) -> None:
        """Pause. The new mesh has the slices that are present at the end of the pause."""
        self.num_pauses += int(pause_s > 0)
        self.paused_s += pause_s
        self.failures.until(now_s + pause_s)
        self.num_active = self.failures.num_present

    def _die(self, now_s: float, trained: int) -> StepEnd:
        back_s = now_s
        while self.num_active == 0:
            back_s = self.failures.next_return_s() + self.restart_s
            self.failures.until(back_s)
            self.num_active = self.failures.num_present
        self.num_pauses += 1
        self.paused_s += back_s - now_s
        return StepEnd(trained, back_s - now_s, is_dead=True)


class RestartingIsland(ChipIsland):
    """An Atoll site. A failure ends all of its processes, so the step and the work that isn't
    merged yet are lost. It restarts with a spare slice, and joins the run again.
    """

    def step_ends(self, now_s: float) -> StepEnd:
        end = super().step_ends(now_s)
        return StepEnd(0, end.pause_s, is_dead=True) if end.pause_s else end


@dataclass(frozen=True, slots=True)
class Site:
    """The chips of a job: how many, how often one fails, and the seed for that."""

    chips: float
    mtbi_years: float
    seed: str


def elastic_island(site: Site, constants: ChipConstants) -> ChipIsland:
    """An island that continues with fewer slices, and takes them back when they return."""
    failures = _failures(site, constants, constants.returns)
    lose_s, gain_s = constants.scale_down_s, constants.scale_up_s
    return ChipIsland(failures, lose_s, gain_s, constants.restart_s)


def rigid_island(site: Site, constants: ChipConstants) -> ChipIsland:
    """An island that needs all slices. After a failure it restarts with a spare one."""
    failures = _failures(site, constants, AT_ONCE)
    return ChipIsland(failures, constants.restart_s, 0.0, constants.restart_s)


def restarting_island(site: Site, constants: ChipConstants) -> ChipIsland:
    """A rigid island whose learner dies with each failure."""
    failures = _failures(site, constants, AT_ONCE)
    return RestartingIsland(failures, constants.restart_s, 0.0, constants.restart_s)


def _failures(site: Site, constants: ChipConstants, returns: ReturnDelay) -> Failures:
    """The failures of a site, after `history_s` seconds of them."""
    num_slices = math.ceil(site.chips / constants.slice_chips)
    fail_every_s = site.mtbi_years * YEAR_S / site.chips
    failures = Failures(num_slices, fail_every_s, returns, site.seed)
    failures.begin(-constants.history_s)
    failures.until(0.0)
    failures.num_failures = 0
    return failures


@dataclass(slots=True)
class Job:
    """A job that doesn't need a syncer. `now_s` is when its next step begins."""

    island: ChipIsland
    step_s: float
    fast_forward: bool = True
    now_s: float = 0.0
    useful_slice_s: float = 0.0
    up_s: float = 0.0
    absent_slice_s: float = field(default=0.0)

    def run_until(self, end_s: float) -> None:
        """Do all steps that begin before `end_s`."""
        while self.now_s < end_s:
            if self.fast_forward:
                self._skip(end_s)
            self._step()

    def _step(self) -> None:
        island = self.island
        active = island.num_active
        end = island.step_ends(self.now_s + self.step_s)
        self._count(1, end.trained, active)
        self.now_s += self.step_s + end.pause_s

    def _skip(self, end_s: float) -> None:
        """Skip all steps in which nothing fails or returns."""
        until_s = min(self.island.failures.next_s(), end_s)
        num = max(0, math.ceil((until_s - self.now_s) / self.step_s) - 1)
        self._count(num, self.island.num_active, self.island.num_active)
        self.now_s += num * self.step_s

    def _count(self, num: int, trained: int, active: int) -> None:
        self.up_s += num * self.step_s
        self.useful_slice_s += num * self.step_s * trained
        self.absent_slice_s += num * self.step_s * (self.island.num_slices - active)
