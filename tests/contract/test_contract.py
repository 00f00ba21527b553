"""Random jobs keep the contract. `make fuzz` plays fresh seeds."""

from __future__ import annotations

import pytest

from contract.cases import Case, Fault, Machine
from contract.oracle import COMPLETE, SUSPENDED
from contract.play import play, play_with

pytestmark = pytest.mark.slow

KNOWN_FAILURES = {
    "a faulty script isn't stopped": (200218, 201230),
    "3: the run is": (200324, 200618, 202276),
    "4: suspended, although every site has come in time": (200464, 200757, 201695, 202253),
    "5: repeating the command doesn't complete the run": (200810, 202096, 202126),
    "a script's last lines have run": (201158, 201720),
    "7: only": (201782,),
}
"""Seeds that still break a promise. This list may only shrink."""
ONCE_FAILED = (285, 364, 493, 502, 542, 621, 864, 1109)
"""Each has found a bug. They describe other jobs after a change to `cases.draw`."""


@pytest.mark.parametrize("seed", [*range(200), *ONCE_FAILED])
def test_job_keeps_the_contract(seed: int) -> None:
    played = play(seed)
    assert not played.broken, played


@pytest.mark.parametrize(
    ("promise", "seed"), [(text, seed) for text, seeds in KNOWN_FAILURES.items() for seed in seeds]
)
def test_known_failure_is_moved_to_the_other_list_once_it_is_fixed(promise: str, seed: int) -> None:
    assert play(seed).broken.startswith(promise)


def test_restarted_loop_does_not_stand_in_for_a_site_with_other_data() -> None:
    """Few seeds have all of this: a lost site, a restarted one, and a slow one that leads."""
    machines = [Machine(0, False, each, 48, 48 * 120, n) for n, each in enumerate((0.1, 0.1, 0.5))]
    faults = Fault("lose", 0, 100), Fault("kill", 1, 300)
    played = play_with(Case(0, "own_loop", tuple(machines), 1, faults=faults), list("abcdef"))
    assert (played.codes, played.broken) == ((SUSPENDED, COMPLETE), "")
