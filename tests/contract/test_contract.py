"""Random jobs keep the contract. `make fuzz` plays fresh seeds."""

from __future__ import annotations

import pytest

from contract.cases import Case, Fault, Machine
from contract.oracle import COMPLETE, SUSPENDED
from contract.play import play, play_with

pytestmark = pytest.mark.slow

KNOWN_FAILURES = (4001457, 4002832)
"""An evaluation of over an hour at the very end suspends the run. This list may only shrink."""
ONCE_FAILED = (
    *(285, 364, 493, 502, 542, 621, 864, 1109, 200218, 200324, 200757, 200810, 201158, 201695),
    *(201782, 202096, 202276, 302398, 311815, 312008, 317220, 325514, 344772, 344977, 348403),
    *(373451, 2000940),
)
"""Each has found a bug. They describe other jobs after a change to `cases.draw`."""


@pytest.mark.parametrize("seed", [*range(200), *ONCE_FAILED])
def test_job_keeps_the_contract(seed: int) -> None:
    played = play(seed)
    assert not played.broken, played


@pytest.mark.parametrize("seed", KNOWN_FAILURES)
def test_known_failure_is_moved_to_the_other_list_once_it_is_fixed(seed: int) -> None:
    assert play(seed).broken.startswith("4: suspended")


def test_restarted_loop_does_not_stand_in_for_a_site_with_other_data() -> None:
    """Few seeds have all of this: a lost site, a restarted one, and a slow one that leads."""
    machines = [Machine(0, False, each, 48, 48 * 120, n) for n, each in enumerate((0.1, 0.1, 0.5))]
    faults = Fault("lose", 0, 100), Fault("kill", 1, 300)
    played = play_with(Case(0, "own_loop", tuple(machines), 1, faults=faults), list("abcdef"))
    assert (played.codes, played.broken) == ((SUSPENDED, COMPLETE), "")
