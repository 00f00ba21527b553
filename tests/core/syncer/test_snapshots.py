"""Snapshots: a restored core behaves exactly like the original.

The events of simulated runs with faults are recorded. Then a core is restored from a snapshot in
the middle, and both get the remaining events. `test_rough_runs.py` does this with random
events.
"""

from __future__ import annotations

import functools
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from atoll.core.learner.core import LearnerCore
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.syncer.core import SyncerCore
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.world import Conditions, World

PROTOCOL = ProtocolSettings(M=3, P=4, H=4, beat_s=1.0, silence_s=4.0)
RUN = RunSettings("run", "layout", 30_000, dataset_items=500, lease_items=20)
PARTIES = ("syncer", "a", "b")

Event = tuple[float, object]


@functools.cache
def streams(seed: int) -> dict[str, list[Event]]:
    """The events of the syncer and of two learners in a whole run."""
    link = Link(0.05, jitter_s=0.1, loss=0.05, duplicate=0.05, reorder=0.1, bulk_s=0.6)
    islands = [SiteSpec(name, 0.5, 0.2, link) for name in ("a", "b", "c")]
    world = World(PROTOCOL, RUN, islands, Conditions(seed=seed, merge_s=0.2))
    kept: dict[str, list[Event]] = {party: [] for party in PARTIES}

    def record(party: str, now_s: float, event: object, effects: list[Any]) -> None:
        if party in kept:
            kept[party].append((now_s, event))

    world.recorders.append(record)
    world.run_for(12.0)
    world.learners["a"].cut_link()
    world.learners["b"].next_defect = "non_finite"
    world.run_for(3.0)
    world.learners["a"].restore_link()
    world.learners["c"].kill()
    world.run_for(5.0)
    world.learners["c"].start()
    world.syncer.disk_full = True
    world.run_for(5.0)
    world.syncer.disk_full = False
    assert world.run_until(lambda: world.syncer.core.state.phase == "ended", 300.0)
    world.run_for(2.0)
    return kept


def fresh(party: str) -> Any:
    if party == "syncer":
        return SyncerCore(PROTOCOL, RUN)
    return LearnerCore(PROTOCOL, party, RUN.layout)


def restored(party: str, state: Any) -> Any:
    if party == "syncer":
        return SyncerCore.restore(PROTOCOL, RUN, state)
    return LearnerCore.restore(PROTOCOL, RUN.layout, state)


def replay(core: Any, events: list[Event]) -> list[str]:
    """The effects and the deadline after each event, as text."""
    return [f"{core.handle(now_s, event)} {core.next_deadline_s()}" for now_s, event in events]


@pytest.mark.parametrize("party", PARTIES)
@settings(max_examples=15)
@given(seed=st.integers(0, 2), at=st.integers(0, 10_000))
@pytest.mark.slow
def test_restored_core_behaves_like_the_original(party: str, seed: int, at: int) -> None:
    events = streams(seed)[party]
    at %= len(events)
    original = fresh(party)
    replay(original, events[:at])
    state = original.snapshot()
    again = restored(party, state)
    assert again.snapshot() == state, "the state changed while it was restored"
    assert replay(again, events[at:]) == replay(original, events[at:])
    assert again.snapshot() == original.snapshot()


@pytest.mark.slow
@pytest.mark.parametrize("party", PARTIES)
def test_snapshot_does_not_change_with_its_core(party: str) -> None:
    events = streams(0)[party]
    core = fresh(party)
    replay(core, events[: len(events) // 2])
    state = core.snapshot()
    kept = repr(state)
    again = restored(party, state)
    replay(core, events[len(events) // 2 :])
    replay(again, events[len(events) // 2 :])
    assert repr(state) == kept, "the snapshot changed with a core"


@pytest.mark.parametrize("party", PARTIES)
@pytest.mark.slow
def test_reading_a_core_changes_nothing(party: str) -> None:
    """Drivers may read deadlines, snapshots and the status at any time."""
    quiet, watched = fresh(party), fresh(party)
    for now_s, event in streams(1)[party]:
        quiet.handle(now_s, event)
        watched.handle(now_s, event)
        before = repr(watched.state)
        watched.next_deadline_s()
        if party == "syncer":
            watched.status()
        assert repr(watched.state) == before
    assert quiet.snapshot() == watched.snapshot()
