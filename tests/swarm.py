"""Simulates many random runs with faults: `python tests/swarm.py --seeds 1000`.

The seed decides everything: the settings, the learners and the faults. While faults strike, the
invariants are checked after every event. Then the faults stop, and every fragment has to be merged
again within a limited time, with work of every learner. If the sites' data is non-IID, no data may
ever run far ahead, and the run has to advance again too. Finally the run has to end in order.

Prints the seeds that fail, and a summary. The exit code is 1 if any failed. To repeat a failed run,
use `--first SEED --seeds 1`. Then add its seed to `tests/core/test_swarm.py`.
"""

from __future__ import annotations

import argparse
import json
import math
import random
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import Any, Literal

from atoll.core.method.unmerged import settled_step

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "src"))

from atoll.core.effects import Effect, Merge
from atoll.core.events import SitesListed, StopAsked
from atoll.core.job import Data, Job
from atoll.core.learner.state import TRAINING
from atoll.core.method.weights import term_of
from atoll.core.plans import Plan
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.simulator.invariants import Violation
from atoll.simulator.learner_node import LearnerNode
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.payload import Payload
from atoll.simulator.wire import BodySizes
from atoll.simulator.world import Conditions, World
from atoll.tensors.sizes import coding_sizes, encoded_bytes

TOKENS_PER_STEP = 100
FIRST_WITH_GUESTS = 1_000_000
"""Lower seeds have no guests, so that those in `test_swarm.py` still show what they once found."""
FIRST_WITH_PAUSES = 2_000_000
"""The same for evaluations."""
FIRST_WITH_SHARES = 10_000_000
"""The same for sites with non-IID data."""
FIRST_WITH_THIN_LINKS = 100_000_000
"""The same for links that are thin, lopsided and changing. From here on, odd seeds have them."""
FIRST_WITH_OWN_WEIGHTS = 200_000_000
"""The same for sites that load weights: mostly the same, but not always."""
FIRST_WITH_FEWER_BITS = 300_000_000
"""The same for runs that may use fewer bits. Half of them train a new model."""
FIRST_WITH_SLOW_STEPS = 1_700_000_000
"""The same for steps from 0.1 s to 5 minutes, sites with several processes, and a run's end."""
SLOWER = (0.25, 1.0, 1.0, 8.0, 30.0, 75.0)
"""How many times as long steps, transfers and faults take."""
WEIGHTS = ("base", "base", "base", "other", "")
FRAGMENT_BYTES = 10**6
FRAGMENT_TIMES_S = (0.01, 0.01, 0.5, 2.0, 5.0)
LEASE_COMES_S = 10.0
"""A learner that has just joined gets its first lease within this time."""


@dataclass(slots=True)
class Outcome:
    """The result of a run. `failure` is empty if there was none."""

    seed: int
    merges: int = 0
    events: int = 0
    faults: dict[str, int] = field(default_factory=dict)
    failure: str = ""


def run_seed(seed: int, faults_s: float = 240.0) -> Outcome:
    """Simulate the run of this seed, with faults for `faults_s`."""
    outcome = Outcome(seed)
    dice = random.Random(seed)
    slower = random.Random(f"slower {seed}").choice(SLOWER) if seed >= FIRST_WITH_SLOW_STEPS else 1
    world = _draw_world(dice, seed, slower)
    storm = Storm(world, dice, outcome.faults, slower=slower)
    if seed < FIRST_WITH_PAUSES:
        del storm.kinds["evaluate"]
    if not world.run.up_bytes:
        del storm.kinds["change_link"]
    try:
        world.clock.at(5.0 * slower, storm.strike)
        world.run_for(faults_s * slower)
        storm.over = True
        heal(world)
        expect_progress(world, slower)
        _expect_shares(world)
        assert not world.syncer.core.state.from_newer_copy, "a restart looked like an old copy"
        _expect_balance(world)
        _expect_data(world)
        if seed >= FIRST_WITH_SLOW_STEPS:
            _expect_last_work(world, storm)
    except (AssertionError, KeyError, IndexError, ValueError) as error:
        outcome.failure = f"{type(error).__name__}: {error}"
    outcome.merges, outcome.events = world.checks.num_merges, world.counts.events
    return outcome


def _draw_world(dice: random.Random, seed: int, slower: float) -> World:
    settings = _growing(draw_settings(dice), random.Random(f"growing {seed}"))
    run = RunSettings(
        run=f"swarm-{seed}",
        layout="layout",
        budget_tokens=10**12,
        max_away_s=dice.choice([15.0, 40.0, 120.0]),
        dataset_items=dice.choice([0, 0, 500]),
        lease_items=50,
        initialise_s=20.0,
    )
    if not run.dataset_items:
        run = replace(run, lease_items=0)
    names = [f"island-{number}" for number in range(settings.M)]
    islands = [_draw_island(dice, name) for name in names]
    guests = random.Random(f"guests {seed}")
    share = guests.choice([0.0, 0.5, 1.0]) if seed >= FIRST_WITH_GUESTS else 0.0
    islands = [replace(each, is_guest=guests.random() < share) for each in islands]
    if all(each.is_guest for each in islands):  # a run needs a trusted learner
        islands[-1] = replace(islands[-1], is_guest=False)
    num_trusted = len([each for each in islands if not each.is_guest])
    if settings.quorum > num_trusted:  # guests don't count towards K
        settings = replace(settings, K=num_trusted)
    conditions = Conditions(seed=seed, merge_s=dice.choice([0.01, 0.3]))
    if seed >= FIRST_WITH_THIN_LINKS and seed % 2:
        # Only the usual rules follow the links.
        settings = replace(settings, tau="auto", unmerged="carry")
        islands = [replace(each, link=_with_new_speeds(each.link, dice)) for each in islands]
        some, full = (FRAGMENT_BYTES,) * settings.P, (8 * FRAGMENT_BYTES,) * settings.P
        conditions = replace(conditions, sizes=BodySizes(some, some, full, initial=some))
        run = replace(run, up_bytes=sum(some), down_bytes=sum(some))
    if seed >= FIRST_WITH_OWN_WEIGHTS:
        weights = random.Random(f"weights {seed}")
        islands = [replace(each, weights=weights.choice(WEIGHTS)) for each in islands]
        if run.up_bytes:  # version 0 takes long enough for faults to hit it
            slow = (weights.choice([1, 4]) * FRAGMENT_BYTES,) * settings.P
            conditions = replace(conditions, sizes=replace(conditions.sizes, initial=slow))
    if seed >= FIRST_WITH_FEWER_BITS and run.up_bytes:
        run = replace(run, coding_sizes=coding_sizes(lambda codec: encoded_bytes(codec, 1 << 20)))
        conditions = replace(conditions, is_new_model=seed % 4 == 1)
    if seed >= FIRST_WITH_SLOW_STEPS:
        processes = random.Random(f"processes {seed}")
        islands = [_slowed(island, slower, processes.choice([1, 1, 2])) for island in islands]
        conditions = replace(conditions, merge_s=slower * conditions.merge_s)
        run = replace(run, max_held_s=max(1, slower) * run.max_held_s)
        run = replace(run, patience_s=max(1, slower) * run.patience_s)
        rarer = max(1, math.sqrt(slower))  # or heartbeats would be nearly all that is simulated
        beat_s, silence_s = rarer * settings.beat_s, rarer * settings.silence_s
        settings = replace(settings, beat_s=beat_s, silence_s=silence_s)
    payload = None
    if seed >= FIRST_WITH_SHARES and not run.dataset_items:
        trusted = [each.name for each in islands if not each.is_guest]
        payload = OwnData(random.Random(f"shares {seed}"), trusted, settings)
        run = replace(run, **payload.run)
    world = World(settings, run, islands, conditions, payload)
    if payload is not None:
        world.recorders.append(partial(payload.note_orders, world))
    lies = random.Random(f"lies {seed}")  # its own seed, so that the rest of the run stays the same
    num_honest = len([each for each in islands[1:] if not each.is_guest])
    if len(names) >= 3 and num_honest >= settings.quorum and lies.random() < 1 / 3:
        world.learners[names[0]].boast = lies.choice([50, 10_000])
    return world


def draw_settings(
    dice: random.Random, most_sites: int = 6, sync_intervals: tuple[int, ...] = (2, 4, 8, 12, 24)
) -> ProtocolSettings:
    M = dice.randint(1, most_sites)
    H = dice.choice(sync_intervals)
    K: int | Literal["all"] = (
        "all" if dice.random() < 0.25 else dice.choice([1, dice.randint(1, M)])
    )
    tau: int | Literal["auto"] = "auto" if dice.random() < 0.6 else dice.randint(1, max(1, H - 1))
    return ProtocolSettings(
        M=M,
        P=dice.randint(1, min(H, 8)),
        H=H,
        K=K,
        tau=tau,
        gamma=dice.choice([0.2, 0.8, 1.0]),
        min_token_share=dice.choice([0.0, 0.5, 0.5, 1.0]),
        on_quorum_loss=dice.choice(["wait", "wait", "degrade"]),
        max_staleness=_after_one_of(3, dice).randint(0, 3),
        receipt=_after_one_of(2, dice).choice(["keep", "keep", "overwrite", "overwrite"]),
        unmerged=dice.choice(["carry", "carry", "drop"]),
        look_ahead=dice.choice([0, 1, 1, 2]),
        silence_s=dice.choice([5.0, 10.0]),
        beat_s=dice.choice([1.0, 2.0]),
        first_round_s=dice.choice([5.0, 30.0]),
    )


def _after_one_of(num_choices: int, dice: random.Random) -> random.Random:
    """Draw a number for a removed setting, so that the rest of an old seed's run stays the same."""
    dice.choice(range(num_choices))
    return dice


def _growing(settings: ProtocolSettings, dice: random.Random) -> ProtocolSettings:
    """Let H grow in a third of the runs. `dice` has its own seed, so the rest stays the same."""
    least = max(-(-2 * settings.P // 3), 1 if settings.tau == "auto" else settings.tau + 1)
    if dice.random() > 1 / 3 or least > settings.H:
        return settings
    first_H, rounds = dice.randint(least, settings.H), dice.choice([1, 5, 40])
    return replace(settings, first_H=first_H, growing_rounds=rounds)


def _draw_island(dice: random.Random, name: str) -> SiteSpec:
    link = Link(
        delay_s=dice.choice([0.001, 0.05, 0.3]),
        jitter_s=dice.choice([0.0, 0.05]),
        loss=dice.choice([0.0, 0.0, 0.03]),
        duplicate=dice.choice([0.0, 0.03]),
        reorder=dice.choice([0.0, 0.05]),
        bulk_s=dice.choice([0.0, 0.2, 2.0]),
    )
    step_s = dice.choice([0.4, 0.5, 0.5, 0.6, 4.0])
    return SiteSpec(name, step_s, dice.choice([0.0, 0.1]), link, joins_at_s=dice.random() * 3)


def _slowed(island: SiteSpec, slower: float, num_processes: int) -> SiteSpec:
    link = island.link
    link = replace(
        link,
        up_bytes_s=link.up_bytes_s / slower,
        down_bytes_s=link.down_bytes_s / slower,
        bulk_s=slower * link.bulk_s,
    )
    times: dict[str, Any] = {
        "step_s": slower * island.step_s,
        "joins_at_s": slower * island.joins_at_s,
    }
    return replace(island, link=link, num_processes=num_processes, **times)


def _with_new_speeds(link: Link, dice: random.Random, slower: float = 1.0) -> Link:
    """In each direction, a fragment takes between a hundredth of a second and five seconds."""
    up, down = (FRAGMENT_BYTES / slower / dice.choice(FRAGMENT_TIMES_S) for _ in range(2))
    return replace(link, up_bytes_s=up, down_bytes_s=down)


class OwnData(Payload):
    """Sites with non-IID data: the run file says so, or the syncer has to notice it.

    This checks every merge, with a count of its own. Over any stretch of a fragment's merges, no
    data may get more than two rounds more than its share: from a round behind to a round ahead.
    """

    def __init__(self, dice: random.Random, trusted: list[str], settings: ProtocolSettings):
        super().__init__()
        self.dice, self.trusted, self.settings = dice, trusted, settings
        given = {name: dice.choice([1.0, 2.0, 5.0]) for name in trusted}
        self.run: dict[str, Any] = dice.choice([{}, {}, {"data": "non-iid"}, {"shares": given}])
        self.sign = dice.choice(["cosine", "loss"])
        has_plans = dice.random() < 0.5 and "shares" not in self.run
        self.data = {name: dice.choice("xyz") if has_plans else name for name in trusted}
        self.sizes = {"x": 100, "y": 100, "z": 300} if has_plans else self.run.get("shares", {})
        self.has_plans = has_plans
        self.ahead: dict[tuple[int, str, str], float] = {}
        """How far some data has got ahead of another in a fragment, since it last was behind."""
        self.counted = dict.fromkeys(self.data.values(), 0.0)
        self.last_orders: dict[int, Merge] = {}
        self.needed_steps: dict[int, int] = {}
        """How many steps the links needed for a round, when a fragment's last merge was ordered."""
        self.longest_interval = settings.H

    def note_orders(
        self, world: World, party: str, now_s: float, event: object, effects: list[Effect]
    ) -> None:
        """Note the sync interval that a merge is ordered with. It may change before `merge` is
        called.
        """
        for effect in effects:
            # After a failed write the same order is repeated, with the shares that it had.
            if isinstance(effect, Merge) and effect is not self.last_orders.get(effect.fragment):
                self.last_orders[effect.fragment] = effect
                fragment = world.syncer.core.state.fragments[effect.fragment]
                self.needed_steps[effect.fragment] = fragment.needed_steps

    def plan(self, learner: str) -> Plan | None:
        if learner not in self.trusted:
            return Plan.of(Job(Data(num_rows=10**9, digest="everything")))
        data = self.data[learner]
        job = Job(Data(num_rows=self.sizes.get(data, 0), digest=data))
        return Plan.of(job) if self.has_plans else None

    def metrics(self, learner: str) -> dict[str, float]:
        is_high = self.sign == "loss" and learner == self.trusted[-1]
        return {"loss": self.dice.gauss(4.0 if is_high else 0.5, 0.1)}

    def merge(self, order: Merge, terms: dict[str, bytes]) -> str:
        ours = [part for part in order.terms if part.learner in self.trusted]
        cosine = -0.3 if self.sign == "cosine" else 0.0
        self.cosines = tuple((part.learner, cosine) for part in ours if len(ours) > 1)
        assert all(0 <= part.counts <= 1 for part in order.terms), "steps count more than once"
        assert all(0 <= p.scale / len(ours) <= 1 + 1e-9 for p in ours), "work is amplified"
        # Only the data of sites that have joined can be compared.
        # A key is a site's name, or a dataset's ID such as "#100:x".
        present = {key.rpartition(":")[2] for key, _ in order.leads} & {*self.counted}
        gained = dict.fromkeys(sorted(present), 0.0)
        needed_steps = self.needed_steps[order.fragment]
        self.longest_interval = max(self.longest_interval, needed_steps)
        for part in ours if order.leads else ():
            data = self.data[part.learner]
            usual = term_of(part.pseudo_gradient, order.version - 1, self.settings, needed_steps)
            steps = part.counts * part.pseudo_gradient.steps * usual.scale
            gained[data] += steps / self.sizes.get(data, 1.0)
            self.counted[data] += steps
        self.ahead = {  # data starts afresh after a trial, or if the run has stopped expecting it
            key: steps
            for key, steps in self.ahead.items()
            if key[0] != order.fragment or {*key[1:]} <= present
        }
        for one, other in permutations(gained, 2):
            key = (order.fragment, one, other)
            # A round is one of the largest data, and that changes when a larger one joins.
            largest = max(self.sizes.get(each, 1.0) for each in gained)
            more = (gained[one] - gained[other]) * largest
            self.ahead[key] = max(0.0, self.ahead.get(key, 0.0) + more)
            assert self.ahead[key] <= 2 * self.longest_interval + 1e-6, (
                f"{one} ran ahead of {other}"
            )
        return super().merge(order, terms)


class Storm:
    """Causes random faults until `over` is set."""

    def __init__(
        self,
        world: World,
        dice: random.Random,
        counts: dict[str, int],
        pause_s: float = 8.0,
        slower: float = 1.0,
    ):
        self.pause_s, self.slower = slower * pause_s, slower
        self.world = world
        self.dice = dice
        self.counts = counts
        self.over = False
        self.kinds = {
            "kill_learner": self._kill_learner,
            "freeze_learner": lambda: self._learner().freeze(self._time_s(2.0, 8.0, 20.0)),
            "stall_learner": lambda: self._learner().stall(self._time_s(3.0, 15.0)),
            "cut_link": self._cut_link,
            "leave": self._leave,
            "garbage": self._garbage,
            "kill_syncer": self._kill_syncer,
            "disk_full": self._disk_full,
            "evaluate": lambda: self._learner().evaluate(self._time_s(3.0, 40.0)),
            "change_link": self._change_link,
        }

    def strike(self) -> None:
        """Cause a fault now, and the next one a while later."""
        if self.over:
            return
        kind = self.dice.choice(list(self.kinds))
        self.counts[kind] = self.counts.get(kind, 0) + 1
        self.kinds[kind]()
        self.world.clock.after(self.dice.expovariate(1 / self.pause_s), self.strike)

    def _time_s(self, *choices_s: float) -> float:
        return self.slower * self.dice.choice(choices_s)

    def _learner(self) -> LearnerNode:
        return self.dice.choice(list(self.world.learners.values()))

    def _kill_learner(self) -> None:
        node = self._learner()
        node.kill()
        self.world.clock.after(self._time_s(1.0, 10.0, 30.0), lambda: node.revive())

    def _cut_link(self) -> None:
        node = self._learner()
        node.cut_link()
        self.world.clock.after(self._time_s(1.0, 10.0, 30.0), node.restore_link)

    def _change_link(self) -> None:
        node = self._learner()
        node.spec = replace(
            node.spec, link=_with_new_speeds(node.spec.link, self.dice, self.slower)
        )

    def _leave(self) -> None:
        node = self._learner()
        node.leave(self._time_s(0.0, 5.0))
        self.world.clock.after(20.0 * self.slower, lambda: node.revive())

    def _garbage(self) -> None:
        self._learner().next_defect = self.dice.choice(["non_finite", "checksum", "size"])

    def _kill_syncer(self) -> None:
        self.world.syncer.kill()
        self.world.clock.after(self._time_s(0.5, 5.0, 20.0), self.world.syncer.start)

    def _disk_full(self) -> None:
        self.world.syncer.disk_full = True

        def freed() -> None:
            self.world.syncer.disk_full = False

        self.world.clock.after(self._time_s(2.0, 10.0), freed)


def heal(world: World) -> None:
    """End all faults of links, processes and disks."""
    world.syncer.start()
    world.syncer.disk_full = False
    for node in world.learners.values():
        node.restore_link()
        node.stalled_until_s = 0.0
        node.next_defect = ""
        node.spec = replace(
            node.spec, link=replace(node.spec.link, loss=0.0, duplicate=0.0, reorder=0.0)
        )
        if node.frozen:
            node.kill()
        node.revive()


def expect_progress(world: World, slower: float = 1.0) -> None:
    """Wait until every fragment is merged again, with work of every learner that can keep up.

    No fragment may be merged much less often than the others. Fails after a limited time.
    """
    since_s = world.clock.now_s
    before = dict(world.checks.versions)
    merged_before = len(world.checks.merged_in)
    step_s = max(node.spec.step_s for node in world.learners.values())
    settings = world.settings
    limit_s = 200.0 * max(1, slower) + world.run.max_away_s  # the last faults may still last
    limit_s += 12 * settings.H * step_s * (1 + settings.P / 2)
    limit_s += 25 * max(_round_s(node, world) for node in world.learners.values())

    honest = [node for node in world.learners.values() if node.boast == 1]
    able = [node.name for node in honest if _keeps_up(node, world)]

    def missing() -> str:
        versions = world.checks.versions
        rounds = [versions.get(p, -1) - before.get(p, -1) for p in range(settings.P)]
        if min(rounds) < max(2, max(rounds) // 2):
            return f"merges by fragment {rounds}"
        recent = list(world.checks.merged_in)[merged_before:]
        merged = {(each.learner, fragment) for each, fragment in recent}
        told = {*world.syncer.core.state.interval.too_slow}  # any other site has to count
        wanted = {(name, p) for name in able if name not in told for p in range(settings.P)}
        return f"nothing merged of {sorted(wanted - merged)}" if wanted - merged else ""

    while what := missing():
        if world.clock.now_s - since_s > limit_s:
            phases = {n.name: n.over_code or n.core.state.phase for n in world.learners.values()}
            status = world.syncer.core.status()
            raise Violation(
                f"{limit_s:.0f} s after the faults: {what}, learners {phases}, syncer {status}"
            )
        world.run_for(max(5.0, step_s))
        for node in world.learners.values():
            if node.over_code == "left":
                node.revive()


def expect_end(world: World) -> None:
    """Wait until a run with a small budget has ended."""
    until_s = world.clock.now_s + 1000.0
    while world.syncer.core.state.phase != ENDED:
        if world.clock.now_s > until_s:
            raise Violation(f"the run doesn't end: {world.syncer.core.status()}")
        world.run_for(5.0)
        if world.syncer.core.state.phase == SUSPENDED:  # the faults have cost it its last work
            world.syncer.tell(SitesListed((*world.learners,)))
        for node in world.learners.values():
            node.revive()


def _expect_last_work(world: World, storm: Storm) -> None:
    """Stop the run. It has to end despite one more fault, and without one lack nobody's work."""
    nodes = world.learners.values()
    step_s = max(node.spec.step_s for node in nodes)
    world.run_for(50.0 * storm.slower)  # the last evaluation or restart is over by then
    state = world.syncer.core.state
    counted = [
        member for member in state.roster.live() if state.workload.life_of(member).unmerged_work
    ]
    world.syncer.tell(StopAsked("enough"))
    world.run_until(
        lambda: not state.proposed_phase, math.inf
    )  # until then, a crash would forget it
    has_fault = storm.dice.random() < 0.5
    if has_fault:
        fault = storm.kinds[storm.dice.choice(sorted(storm.kinds))]
        world.clock.after(storm.dice.random() * 2 * step_s, fault)
    limit_s = 3 * world.run.max_away_s + 100 * step_s + 200 * storm.slower
    limit_s += 50 * max(_round_s(node, world) for node in nodes)
    if not world.run_until(lambda: world.syncer.core.state.phase == ENDED, limit_s):
        raise Violation(f"the run doesn't end: {world.syncer.core.status()}")
    if has_fault or world.settings.quorum > 1:  # a single site's work can't always be merged
        return
    for member in counted:
        node = world.learners[member.name]
        settled = min(settled_step(member, fragment) for fragment in state.fragments)
        if node.boast == 1 and settled < node.core.state.steps:
            raise Violation(
                f"{node.name} took {node.core.state.steps} steps, {settled} are settled"
            )


def _expect_shares(world: World) -> None:
    """If work counts by shares and every site can keep up, all data has to advance again."""
    payload, state = world.payload, world.syncer.core.state
    if not isinstance(payload, OwnData) or not world.syncer.core.status()["by_shares"]:
        return
    assert {*state.workload.sites} <= {*payload.trusted}, "a guest has a share"
    nodes = [world.learners[name] for name in payload.trusted]
    if all(node.boast == 1 and _keeps_up(node, world) for node in nodes):
        before, spent = dict(payload.counted), state.merged_length

        def has_advanced() -> bool:
            return state.merged_length > spent and all(
                payload.counted[e] > before[e] for e in before
            )

        step_s = max(4.0, *(node.spec.step_s for node in nodes))
        limit_s = 25 * step_s * world.settings.H + 25 * max(_round_s(node, world) for node in nodes)
        if not world.run_until(has_advanced, limit_s):
            raise Violation(f"merging is still paused: {world.syncer.core.status()}")


def _round_s(node: LearnerNode, world: World) -> float:
    """How long the learner's link needs for a round; 0 if it has no limit."""
    link = node.spec.link
    slowest_bytes_s = min(link.up_bytes_s, link.down_bytes_s)
    return world.run.up_bytes / slowest_bytes_s if slowest_bytes_s else 0.0


def _keeps_up(node: LearnerNode, world: World) -> bool:
    """Whether the learner's link is fast enough to send a pseudo-gradient before its base is too
    old.

    Versions can come up to a step earlier than every H steps: a learner that had nearly finished a
    step at one call needs only H - 1 more whole steps until the next.
    """
    fastest_s = min(each.spec.step_s for each in world.learners.values())
    link, step_s = node.spec.link, node.spec.step_s
    if node.spec.num_processes > 1:  # the cut and the install each wait for another step
        step_s *= 3
    there_and_back_s = 2 * (link.bulk_s + link.delay_s + link.jitter_s) + 4 * link.delay_s + step_s
    if world.settings.unmerged == "drop" and 4 * step_s > world.settings.H * fastest_s:
        return False
    if node.spec.is_guest and 2 * _round_s(node, world) > world.settings.H * fastest_s:
        return False  # rounds don't grow for its link, which also has to catch up after a fault
    return there_and_back_s < world.settings.max_staleness * (world.settings.H - 1) * fastest_s


def _expect_balance(world: World) -> None:
    """Every token of every learner must have exactly one fate."""
    for node in world.learners.values():
        for holding in node.core.state.holdings:
            off = holding.ledger.balance(node.core.state.tokens)
            if off:
                raise Violation(f"{node.name}, fragment {holding.number}: {off} tokens off")


def _expect_data(world: World) -> None:
    """No item may be lost, and every learner that trains must have a lease."""
    if not world.run.dataset_items:
        return
    book = world.syncer.core.state.workload.leases
    lost = world.data.lost_samples(book)
    if lost:
        raise Violation(f"{len(lost)} items are lost, the first is {lost[0]}")
    world.run_until(lambda: not _without_lease(world), LEASE_COMES_S + 5 * world.settings.beat_s)
    bare = _without_lease(world)
    if bare:
        raise Violation(f"{bare} train without a lease")


def _without_lease(world: World) -> list[str]:
    nodes = [node for node in world.learners.values() if not node.spec.is_guest]
    return [n.name for n in nodes if n.core.state.phase == TRAINING and not n.core.state.run.leases]


def main() -> int:
    """Simulate the runs, and print a summary."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000, help="number of runs")
    parser.add_argument("--first", type=int, default=FIRST_WITH_SLOW_STEPS, help="the first seed")
    parser.add_argument("--jobs", type=int, default=2, help="number of processes")
    parser.add_argument("--json", action="store_true", help="print only the summary, as JSON")
    arguments = parser.parse_args()
    began_s = time.monotonic()
    failures: list[Outcome] = []
    totals = {"runs": 0, "merges": 0, "events": 0}
    faults: dict[str, int] = {}
    with ProcessPoolExecutor(arguments.jobs) as pool:
        seeds = range(arguments.first, arguments.first + arguments.seeds)
        for outcome in pool.map(run_seed, seeds, chunksize=4):
            totals["runs"] += 1
            totals["merges"] += outcome.merges
            totals["events"] += outcome.events
            for kind, count in outcome.faults.items():
                faults[kind] = faults.get(kind, 0) + count
            if outcome.failure:
                failures.append(outcome)
                print(f"seed {outcome.seed} failed: {outcome.failure}", file=sys.stderr)
            if not arguments.json and totals["runs"] % 50 == 0:
                print(f"{totals['runs']} runs, {len(failures)} failed", flush=True)
    summary = totals | {
        "failed": len(failures),
        "faults": faults,
        "seconds": round(time.monotonic() - began_s, 1),
    }
    print(json.dumps(summary))
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
