"""The same events always have the same effects, in this process and in others.

Some runs with faults are simulated twice, the second time in a process with another hash seed. All
events and effects must have the same text.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import swarm
from atoll.simulator.world import World

SOURCE = Path(__file__).resolve().parents[2] / "src"
SEEDS = (3, 8, 21)
FAULTS_S = 40.0


def digest(seed: int) -> str:
    """Simulate a run with faults. Returns a hash of all events and effects."""
    seen = hashlib.sha256()

    def record(party: str, now_s: float, event: object, effects: list[Any]) -> None:
        seen.update(f"{party} {now_s!r} {event!r} {effects!r}\n".encode())

    def watched(*drawn: Any, **named: Any) -> World:
        world = draw(*drawn, **named)
        world.recorders.append(record)
        return world

    draw = swarm._draw_world
    swarm._draw_world = watched
    try:
        outcome = swarm.run_seed(seed, FAULTS_S)
    finally:
        swarm._draw_world = draw
    assert not outcome.failure, outcome.failure
    return f"{outcome.events} {seen.hexdigest()}"


@pytest.fixture(scope="module")
def here() -> dict[int, str]:
    return {seed: digest(seed) for seed in SEEDS}


def test_same_seed_gives_the_same_run(here: dict[int, str]) -> None:
    assert {seed: digest(seed) for seed in SEEDS} == here
    assert len(set(here.values())) == len(SEEDS)


@pytest.mark.slow
@pytest.mark.parametrize("hash_seed", ["0", "1", "4242"])
def test_hash_seed_changes_nothing(hash_seed: str, here: dict[int, str]) -> None:
    program = f"from core.test_purity import digest; print([digest(n) for n in {SEEDS}])"
    tests = Path(__file__).resolve().parents[1]
    paths = os.pathsep.join(map(str, [SOURCE, tests, tests.parent / "studies"]))
    environment = {**os.environ, "PYTHONPATH": paths, "PYTHONHASHSEED": hash_seed}
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip() == str([here[seed] for seed in SEEDS])
