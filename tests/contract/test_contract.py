"""Random jobs keep the contract. `make fuzz` plays fresh seeds."""

from __future__ import annotations

import pytest

from contract.cases import Case, Fault, Machine
from contract.oracle import COMPLETE, SUSPENDED
from contract.play import play, play_with

pytestmark = pytest.mark.slow

KNOWN_FAILURES: frozenset[int] = frozenset()
"""Seeds that break a promise. Fix a new one instead of adding it."""
ONCE_FAILED = (285, 364, 493, 502, 542, 621, 864, 1109)
"""Each has found a bug. They describe other jobs after a change to `cases.draw`."""


@pytest.mark.parametrize("seed", [*range(200), *ONCE_FAILED])
def test_job_keeps_the_contract(seed: int) -> None:
    played = play(seed)
    assert bool(played.broken) == (seed in KNOWN_FAILURES), played


def test_restarted_loop_does_not_stand_in_for_a_site_with_other_data() -> None:
    """Few seeds have all of this: a lost site, a restarted one, and a slow one that leads."""
    machines = [Machine(0, False, each, 48, 48 * 120, n) for n, each in enumerate((0.1, 0.1, 0.5))]
    faults = Fault("lose", 0, 100), Fault("kill", 1, 300)
    played = play_with(Case(0, "own_loop", tuple(machines), 1, faults=faults), list("abcdef"))
    assert (played.codes, played.broken) == ((SUSPENDED, COMPLETE), "")
