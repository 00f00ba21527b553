"""Short simulated runs with a fault every second or two, over links that jumble everything.

They are short enough for `make test`, and for checks that would slow down the long ones
(`swarm.py`). After every event:

    a core that was restored from a snapshot does the same as the original
    lives have their own numbers, and no piece of data is leased twice
    a learner's core knows which orders and copies its driver has
    the syncer keeps an upload for as long as it may be merged, and no longer
"""

from __future__ import annotations

import math
import random
from collections import defaultdict
from dataclasses import replace
from typing import Any

import pytest

import swarm
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import PseudoGradient
from atoll.core.learner.core import LearnerCore
from atoll.core.learner.state import LEAVING, OVER, TRAINING
from atoll.core.settings import RunSettings
from atoll.core.syncer.core import SyncerCore
from atoll.core.syncer.state import SyncerState
from atoll.simulator.learner_node import LearnerNode
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.payload import Payload
from atoll.simulator.world import Conditions, Core, World
from pair import HandLearner, HandSyncer, codes, new_pseudo_gradient, of

FAULTS_S = 25.0


class Copies(Payload):
    """Notes the copies that each learner's driver has, and checks that they are there if needed."""

    def __init__(self) -> None:
        super().__init__()
        self.kept = defaultdict[str, set[tuple[int, int]]](set)

    def start(self, learner: str) -> None:
        self.kept[learner].clear()

    def cut(self, learner: str, fragment: int, number: int) -> None:
        self.kept[learner].add((fragment, number))

    def forget(self, learner: str, fragment: int, number: int) -> None:
        self.kept[learner].discard((fragment, number))

    def upload(self, pseudo_gradient: PseudoGradient) -> bytes:
        assert (pseudo_gradient.fragment, pseudo_gradient.id.number) in self.kept[
            pseudo_gradient.id.learner
        ]
        return b"bytes"

    def install(self, learner: str, order: fx.InstallOrder) -> None:
        assert not order.scale or (order.fragment, order.merged_number) in self.kept[learner]

    def merge(self, order: fx.Merge, terms: dict[str, bytes]) -> str:
        assert all(terms.values()), "an upload was discarded too early"
        return super().merge(order, terms)


class RoughNode(LearnerNode):
    """While it `is_rough`, it puts cuts off, and doesn't hear that its uploads have arrived."""

    is_rough = True

    def _cuts_due(self) -> tuple[int, ...]:
        return tuple(number for number in super()._cuts_due() if not self._happens())

    def tell(self, event: ev.LearnerEvent) -> None:
        if isinstance(event, ev.Uploaded) and self._happens():
            event = ev.UploadFailed(event.id, "the answer was lost", final=False)
        super().tell(event)

    def _happens(self) -> bool:
        return self.is_rough and self.rng.random() < 0.2


class RoughWorld(World):
    node_type = RoughNode
    twins: dict[str, tuple[Core, Core]]

    def handle(self, party: str, core: Core, event: Any) -> list[fx.Effect]:
        effects = super().handle(party, core, event)
        original, twin = self.twins.get(party, (None, None))
        if original is core:
            assert twin.handle(self.clock.now_s, event) == effects
            assert twin.next_deadline_s() == core.next_deadline_s()
        if isinstance(core, SyncerCore):
            check_lives(core.state)
        elif of(effects, fx.InstallOrder) and core.state.phase in (TRAINING, LEAVING):
            ordered = [holding for holding in core.state.holdings if holding.install]
            assert len(ordered) <= math.ceil(core.state.tau * self.settings.P / self.settings.H)
        return effects

    def copy_cores(self) -> None:
        core = self.syncer.core
        self.twins["syncer"] = core, SyncerCore.restore(self.settings, self.run, core.snapshot())
        for name, node in self.learners.items():
            twin = LearnerCore.restore(self.settings, self.run.layout, node.core.snapshot())
            self.twins[name] = node.core, twin

    def check_between_events(self) -> None:
        assert isinstance(self.payload, Copies)
        for node in self.learners.values():
            state, kept = node.core.state, self.payload.kept[node.name]
            if node.alive and state.phase != OVER:
                orders = [*node.queued, *node.cuts.values(), *node.installs.values()]
                cuts = {order.fragment for order in of(orders, fx.CutOrder)}
                assert cuts == {held.number for held in state.holdings if held.cut}
                installs = {order.fragment for order in of(orders, fx.InstallOrder)}
                assert installs == {held.number for held in state.holdings if held.install}
            ledgers = [holding.ledger for holding in state.holdings if state.phase != OVER]
            pseudo_gradients = [each for ledger in ledgers for each in ledger.outstanding]
            assert kept == {(each.fragment, each.id.number) for each in pseudo_gradients}
        syncer = self.syncer.core.state
        wanted = []
        for fragment in syncer.fragments:
            wanted += [
                each
                for name in syncer.roster.members
                for each in fragment.pseudo_gradients_of(name)
            ]
            wanted += (
                [part.pseudo_gradient for part in fragment.merge.terms] if fragment.merge else []
            )
        assert set(self.syncer.bodies) <= {f"{each.id}/{each.fragment}" for each in wanted}


def check_lives(state: SyncerState) -> None:
    members, book = state.roster.members.values(), state.workload.leases
    for member in members:
        assert (
            member.incarnation <= state.incarnation
            and max(member.merged_up_to_token) <= member.tokens
        )
    assert max(fragment.merged_tokens for fragment in state.fragments) <= state.trained_tokens
    held = [lease.first_block for leases in book.by_life.values() for lease in leases]
    assert len({*held, *book.returned}) == len(held) + len(book.returned), "leased twice"
    assert book.by_life.keys() <= {member.incarnation for member in members}


def rough_world(dice: random.Random, seed: int) -> RoughWorld:
    settings = swarm.draw_settings(dice, most_sites=4, sync_intervals=(1, 2, 4, 6))
    items = dice.choice([0, 60])
    run = RunSettings("run", "layout", dice.choice([4000, 10**12]), max_away_s=15.0)
    run = replace(run, dataset_items=items, lease_items=items // 6, initialise_s=5.0)
    islands = []
    for name in "abcd"[: settings.M]:
        delay_s, bulk_s = dice.choice([0.01, 0.3]), dice.choice([0.0, 1.0])
        link = Link(delay_s, delay_s, loss=0.2, duplicate=0.2, reorder=0.5, bulk_s=bulk_s)
        islands.append(SiteSpec(name, 1.0, 0.5, link, num_processes=1 + seed % 2))
    conditions = Conditions(seed, merge_s=dice.choice([0.01, 1.0]))
    world = RoughWorld(settings, run, islands, conditions, Copies())
    world.twins = {}
    return world


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_rough_run_keeps_its_books_and_recovers(seed: int) -> None:
    dice = random.Random(seed)
    world = rough_world(dice, seed)
    storm = swarm.Storm(world, dice, {}, pause_s=dice.choice([1.0, 4.0]))
    storm.kinds["change_link"] = world.copy_cores  # these links have no speeds
    world.clock.at(dice.choice([0.0, 8.0]), storm.strike)
    while world.clock.now_s < FAULTS_S and world.clock.run_one():
        world.check_between_events()
    storm.over = True
    for node in world.learners.values():
        assert isinstance(node, RoughNode)
        node.is_rough = False
    swarm.heal(world)
    if world.run.budget_tokens < 10**12:
        swarm.expect_end(world)
    else:
        swarm.expect_progress(world)
    for original, twin in world.twins.values():
        assert twin.state == original.state


# Bugs that such runs have found.


def test_call_with_an_empty_pseudo_gradient_is_answered_at_the_next_boundary() -> None:
    """An install at the same boundary drops all work, so there is nothing to cut."""
    learner = HandLearner(receipt="overwrite", unmerged="drop")
    learner.steps(2)
    learner.publish(0, 1)
    learner.call()
    assert not of(learner.boundary(), fx.Upload)
    assert new_pseudo_gradient(learner.boundary()).call == learner.round_number


def test_dropped_pseudo_gradient_is_not_merged_if_uploaded_again() -> None:
    """The first upload was spoiled. The second began before the learner knew that."""
    syncer = HandSyncer("a", "b", K=2)
    syncer.steps(4)
    pseudo_gradient = syncer.cut("a")
    syncer(ev.UploadArrived(pseudo_gradient, "non_finite"))
    assert codes(syncer(ev.UploadArrived(pseudo_gradient)), fx.Discard) == ["dropped"]
    assert not syncer.fragment().has(pseudo_gradient.id)
