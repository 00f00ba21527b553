"""Learners that run on many chips, simulated in virtual time with Atoll's real cores.

The cores decide about rounds, cuts and installs. This module adds the machines of each learner:
they lose slices of chips, pause, and take the slices back. In a synchronous system, a learner also
waits between two steps, until its work has come back merged.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from atoll.core import effects as fx
from atoll.core.learner.state import TRAINING
from atoll.core.settings import ProtocolSettings, RunSettings, usual_H
from atoll.simulator.learner_node import LearnerNode
from atoll.simulator.network import SiteSpec
from atoll.simulator.world import Conditions, World
from chips.island import ChipIsland


@dataclass(frozen=True, slots=True)
class ProtocolConstants:
    """The settings of the simulation, except M and P."""

    H: int = 24
    """Steps between two merges of a fragment. This is the published default."""
    tau: int = 2
    """Overlap of Streaming DiLoCo, in steps: the published default. Decoupled uses "auto"."""
    control_s: float = 0.05
    """The one-way delay of a small message between continents."""
    transfer_s: float = 8.0
    """The time to send all parameters: 100 GB at 100 Gbit/s. A fragment takes 1 / P of it."""
    merge_s: float = 0.1
    """The time to merge a fragment and write it to disk. Fragments are merged in parallel."""
    beat_s: float = 15.0
    """Time between two signs of life: one step. `silence_s` is six times this."""
    warm_up_steps: int = 48
    """Steps that aren't measured at the start: two rounds of every fragment."""


PROTOCOL: Final = ProtocolConstants()


SYSTEMS: Final = {
    "none": "one job, not elastic",
    "elastic": "one elastic job",
    "diloco": "DiLoCo",
    "streaming": "Streaming DiLoCo",
    "decoupled": "Decoupled DiLoCo",
    "atoll": "Atoll as built",
}
"""The systems compared, with their labels. In the last, a site that loses a chip restarts as a
whole, and rounds have Atoll's default length."""

SINGLE: Final = ("none", "elastic")
"""Systems with a single job on all chips. They ignore the number of learners."""

NEVER_S: Final = 1e9


@dataclass(frozen=True, slots=True)
class ChipRun:
    """What to simulate: a system, its size, and for how long."""

    system: str = "decoupled"
    chips: int = 1_200_000
    learners: int = 8
    """The chips are divided equally among them."""
    mtbi_years: float = 1.0
    """Mean time between two interruptions of one chip."""
    days: float = 0.0
    """Simulated time to measure, after a warm-up. 0: as much as takes about five seconds."""
    seed: int = 0
    fragments: int = 8
    """P. The paper's 24 take three times as long to simulate. Goodput and uptime are the same, but
    participation is lower, because learners miss more rounds during a pause."""
    overlap_steps: int = PROTOCOL.tau
    """tau of Streaming DiLoCo: after this many steps, a learner waits for its merge. Decoupled
    training measures how many it needs."""

    def __post_init__(self) -> None:
        assert self.system in SYSTEMS, f"{self.system}: choose one of {', '.join(SYSTEMS)}"
        assert self.num_islands <= self.chips, "every learner needs a chip"
        assert PROTOCOL.H % self.fragments == 0, f"fragments must divide H = {PROTOCOL.H}"

    @property
    def num_islands(self) -> int:
        """The number of jobs that share the chips."""
        return 1 if self.system in SINGLE else self.learners

    @property
    def island_chips(self) -> float:
        """Chips of one island, which may be a fraction."""
        return self.chips / self.num_islands


@dataclass(frozen=True, slots=True)
class Method:
    """The settings of the cores for a system, and whether its learners wait for merges.

    If `waits`, a learner cuts a fragment every `steps_between_cuts` steps. It stops `lead_steps`
    after a cut if the merged version isn't there yet.
    """

    protocol: ProtocolSettings
    waits: bool = False
    steps_between_cuts: int = 0
    lead_steps: int = 0


def method_of(
    system: str, M: int, P: int, step_s: float, overlap_steps: int = PROTOCOL.tau
) -> Method:
    """The method for diloco (which has one fragment), streaming, decoupled or atoll."""
    H = PROTOCOL.H
    common: dict[str, Any] = {
        "M": M,
        "beat_s": PROTOCOL.beat_s,
        "silence_s": 6 * PROTOCOL.beat_s,
        "first_round_s": 8 * step_s,
    }
    if system == "decoupled":
        return Method(ProtocolSettings(P=P, H=H, receipt="keep", **common))
    if system == "atoll":
        return Method(ProtocolSettings(P=P, H=usual_H(M), receipt="keep", **common))
    common |= {"K": "all", "busy_after_steps": NEVER_S}
    common |= {"first_round_s": NEVER_S, "min_round_s": NEVER_S}
    if system == "diloco":
        return Method(_early_calls(1, H, common), True, H, 0)
    return Method(_early_calls(P, H, common), True, H // P, overlap_steps)


def _early_calls(P: int, H: int, common: dict[str, Any]) -> ProtocolSettings:
    """Settings that call a fragment after half of H steps.

    Synchronous learners decide themselves when to cut, so the call only has to come early enough.
    The round stays open until all learners are in, so a fragment is still merged every H steps.
    """
    half = max(P, H // 2)
    return ProtocolSettings(P=P, H=half, tau=1, receipt="keep", max_age_steps=4 * H, **common)


TOKENS_PER_SLICE = 1000
"""Tokens that a slice trains per step. Any number will do, because only shares are reported."""
ENDLESS_TOKENS = 10**15
"""A budget that no run reaches."""


@dataclass(slots=True)
class Uptime:
    """Measures the time in which at least one learner makes steps."""

    num_stepping: int = 0
    since_s: float = 0.0
    before_s: float = 0.0

    def go(self, now_s: float) -> None:
        """A learner starts to make steps."""
        if self.num_stepping == 0:
            self.since_s = now_s
        self.num_stepping += 1

    def stop(self, now_s: float) -> None:
        """A learner pauses, waits or dies."""
        self.num_stepping -= 1
        if self.num_stepping == 0:
            self.before_s += now_s - self.since_s

    def up_s(self, now_s: float) -> float:
        return self.before_s + (now_s - self.since_s if self.num_stepping else 0.0)


class ChipNode(LearnerNode):
    """A learner on an island of chips."""

    world: ChipWorld

    def __init__(self, world: ChipWorld, spec: SiteSpec):
        super().__init__(world, spec)
        self.chips = world.chips[spec.name]
        self.pause_s = 0.0
        self.next_cut_step = 0
        self.stepping = False
        self.waiting_since_s = 0.0
        self.is_waiting = False
        self.waited_s = 0.0
        self.absent_slice_s = 0.0

    def start(self) -> None:
        """Start a new process. It doesn't continue a pause of the last one."""
        self.pause_s, self.is_waiting = 0.0, False
        self.next_cut_step = self.world.method.steps_between_cuts
        super().start()

    def kill(self, keeps_disk: bool = False) -> None:
        self._set_stepping(False)
        super().kill(keeps_disk)

    def _train(self) -> int:
        """Do a step on the present slices, then react to those that failed or came back."""
        now_s, chips = self.world.clock.now_s, self.chips
        self.absent_slice_s += self.spec.step_s * (chips.num_slices - chips.num_active)
        end = chips.step_ends(now_s)
        self.pause_s = end.pause_s
        if end.is_dead and not self.world.method.waits:
            self._after(0.0, lambda: self._die(end.pause_s))
        return end.trained * TOKENS_PER_SLICE

    def _die(self, for_s: float) -> None:
        self.kill()
        self.world.clock.after(for_s, self.start)

    # ------------------------------------------------------------ between two steps

    def _schedule_step(self) -> None:
        pause_s, self.pause_s = self.pause_s, 0.0
        if pause_s > 0:
            self._set_stepping(False)
            self._after(pause_s, self._begin_step)
        else:
            self._begin_step()

    def _begin_step(self) -> None:
        if not self._must_wait():
            self._set_stepping(self.core.state.phase == TRAINING)
            super()._schedule_step()
            return
        self._set_stepping(False)
        self.is_waiting, self.waiting_since_s = True, self.world.clock.now_s
        if self.cuts or self.installs:
            self._after(0.0, self._attend)

    def _must_wait(self) -> bool:
        """Whether a synchronous learner has to wait for a merge before its next step."""
        state, method = self.core.state, self.world.method
        return method.waits and state.phase == TRAINING and state.steps >= self._last_step()

    def _last_step(self) -> int:
        """`lead_steps` after the oldest cut that isn't merged yet, or after the next one."""
        holdings = self.core.state.holdings
        out = [cut.at_step for holding in holdings for cut in holding.ledger.outstanding]
        return min([*out, self.next_cut_step]) + self.world.method.lead_steps

    def _cuts_due(self) -> tuple[int, ...]:
        """Synchronous learners cut one fragment at a time, all at the same steps."""
        method, steps = self.world.method, self.core.state.steps
        if not method.waits:
            return super()._cuts_due()
        if not self.cuts or steps < self.next_cut_step:
            return ()
        self.next_cut_step += method.steps_between_cuts
        return (min(self.cuts, key=lambda fragment: self.cuts[fragment].id.number),)

    def _carry_out(self, effect: fx.Effect) -> None:
        super()._carry_out(effect)
        if self.is_waiting and isinstance(effect, fx.CutOrder | fx.InstallOrder):
            self._after(0.0, self._attend)

    def _attend(self) -> None:
        """While the learner waits, it cuts and installs at once, then checks whether to go on."""
        if not self.is_waiting:
            return
        self._boundary()
        if not self._must_wait():
            self.is_waiting = False
            self.waited_s += self.world.clock.now_s - self.waiting_since_s
            self._begin_step()

    def _set_stepping(self, stepping: bool) -> None:
        if stepping != self.stepping:
            self.stepping = stepping
            now_s, uptime = self.world.clock.now_s, self.world.uptime
            (uptime.go if stepping else uptime.stop)(now_s)


class ChipWorld(World):
    """A run whose learners are islands of chips."""

    node_type = ChipNode

    def __init__(
        self,
        method: Method,
        run: RunSettings,
        islands: list[SiteSpec],
        conditions: Conditions,
        chips: dict[str, ChipIsland],
    ):
        self.chips = chips
        self.method = method
        self.uptime = Uptime()
        super().__init__(method.protocol, run, islands, conditions)

    @property
    def nodes(self) -> list[ChipNode]:
        return [node for node in self.learners.values() if isinstance(node, ChipNode)]

    @property
    def merged_tokens(self) -> float:
        """Tokens merged so far, averaged over the fragments."""
        fragments = self.syncer.core.state.fragments
        return sum(each.merged_tokens for each in fragments) / len(fragments)
