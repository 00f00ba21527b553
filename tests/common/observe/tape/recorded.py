"""Records a simulated run, with a tape for every process."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from atoll.common.observe.tape.format import Header
from atoll.common.observe.tape.record import TapeWriter
from atoll.core import effects as fx
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.world import Conditions, Core, World


class Recording:
    """Wraps `World.handle`, to record all events. Each new core starts a tape."""

    def __init__(self, world: World, root: Path):
        self.world = world
        self.root = root
        self.writers: dict[str, tuple[Core, TapeWriter]] = {}
        self._handle = world.handle
        world.handle = self.handle
        self.writer(world.syncer.name, world.syncer.core)

    def handle(self, node_name: str, core: Core, event: object) -> list[fx.Effect]:
        writer = self.writer(node_name, core)
        now_s = self.world.clock.now_s
        effects = self._handle(node_name, core, event)
        writer.record(now_s, event, effects)
        assert not writer.stopped
        return effects

    def writer(self, party: str, core: Core) -> TapeWriter:
        known, writer = self.writers.get(party, (None, None))
        if known is core and writer is not None:
            return writer
        if writer is not None:
            writer._flush()
            writer._stop("killed")
        fresh = TapeWriter(self.root, header_of(self.world, party), core.state)
        self.writers[party] = (core, fresh)
        return fresh

    def lose_buffer(self, party: str) -> None:
        """Lose the entries that weren't written yet, as if the process was killed."""
        _, writer = self.writers.pop(party)
        writer._stop("killed")

    def close(self) -> None:
        for _, writer in self.writers.values():
            writer.close()


def header_of(world: World, party: str) -> Header:
    return Header(
        party=party,
        role="learner" if party in world.learners else "syncer",
        settings=world.settings,
        layout=world.run.layout,
        run=world.run,
    )


def make_world(seed: int, num_learners: int = 4, **chosen: Any) -> World:
    settings = ProtocolSettings(
        **{"M": num_learners, "P": 6, "H": 12, "K": 1, "receipt": "keep", **chosen}
    )
    run = RunSettings("run", "layout", 10**9, dataset_items=10_000, lease_items=50)
    link = Link(delay_s=0.05, jitter_s=0.02, loss=0.02, duplicate=0.02, reorder=0.05)
    islands = [
        SiteSpec(f"l{index}", 1.0 + 0.15 * index, link=link, joins_at_s=0.1 * index)
        for index in range(num_learners)
    ]
    return World(settings, run, islands, Conditions(seed=seed))


def stormy_run(root: Path, seed: int, **chosen: Any) -> World:
    """Record a run with a killed learner, a cut link, and a restart of the syncer."""
    world = make_world(seed, **chosen)
    recording = Recording(world, root)
    world.run_for(50)
    world.learners["l1"].kill()
    world.run_for(15)
    world.learners["l2"].cut_link()
    world.run_for(8)
    world.syncer.kill()
    world.run_for(5)
    world.syncer.start()
    world.learners["l2"].restore_link()
    world.run_for(15)
    world.learners["l1"].start()
    world.run_for(60)
    recording.close()
    return world
