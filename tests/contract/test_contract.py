"""Random jobs keep the contract. `make fuzz` plays fresh seeds."""

from __future__ import annotations

from dataclasses import replace

import pytest

from contract.cases import (
    MAX_HELD_S,
    OWN_DATA,
    Case,
    Fault,
    Machine,
    Way,
    draw,
    with_any_loader,
    with_more_trouble,
)
from contract.oracle import COMPLETE, INCOMPLETE, SUSPENDED
from contract.play import JobWorld, play, play_with

pytestmark = pytest.mark.slow

NUM_SEEDS = 200
ONCE_FAILED = (
    *(285, 364, 493, 502, 542, 621, 864, 1109, 200218, 200324, 200757, 200810, 201158, 201695),
    *(201782, 202096, 202276, 302398, 311815, 312008, 317220, 325514, 344772, 344977, 348403),
    *(373451, 2000940, 4001457, 4002832, 5003600, 6004760),
)
"""Each has found a bug. They describe other jobs after a change to `cases.draw`."""
FAILED_WITH_STREAMS = (648, 1215, 1461, 1812, 4028)
SEEDS = (*ONCE_FAILED, *FAILED_WITH_STREAMS)
WITH_MORE_TROUBLE = (
    *(91000146, 95000052, 95000056, 95000124, 95000158, 95000295, 95000438, 95000894),
    *(95001047, 95001210, 95001299, 95001538, 95001741, 95002434, 96000771, 97000389),
    *(98001919, 100000405, 100001324, 100001466, 100003323, 100003825, 100003985),
    *(101000796, 101000982, 101001587, 101001771, 102000095, 103001632, 103001714),
    *(200000478, 200002704, 200004332, 200004428, 200013190, 200014102, 200014292),
    *(200020913, 200022712, 200035674, 200035677, 200043098, 200044229, 200050016),
    *(200053930, 200060602, 200063869, 200064147, 200064670, 104001160, 105003726),
)


@pytest.mark.parametrize("seed", [*range(NUM_SEEDS - len(SEEDS)), *SEEDS, *WITH_MORE_TROUBLE])
def test_job_keeps_the_contract(seed: int) -> None:
    case = draw(seed) if seed in ONCE_FAILED else with_any_loader(draw(seed))
    played = play(case if seed in SEEDS else with_more_trouble(case))
    assert not played.broken, played


def two_sites(way: Way, *faults: Fault) -> JobWorld:
    """A run of about 600 s, or twice that if the sites have their own data."""
    machine = Machine(0, False, 0.1, 48, 48 * 240)
    machines = machine, replace(machine, dataset=int(way in OWN_DATA))
    case = Case(0, way, machines, 1, counts_steps=way == "stream", faults=faults)
    return JobWorld(case, list("abcd"))


@pytest.mark.parametrize(
    ("way", "fault"),
    [
        ("trainer", Fault("cut", 0, 250, 100)),  # its late work is dropped
        ("own", Fault("cut", 0, 250, 100)),
        ("non_iid", Fault("preempt", 0, 250, 400)),  # the other's merges are paused
        ("trainer", Fault("syncer", 0, 250, 110)),
        ("stream", Fault("syncer", 0, 550, 300)),  # nobody tells the sites to stop
    ],
)
def test_each_sample_is_merged_once_despite_an_outage(way: Way, fault: Fault) -> None:
    world = two_sites(way, fault)
    assert world.up() == COMPLETE
    merged, repeated = world.oracle.shares_of_config()
    assert 0.98 < merged - repeated < 1.02


def test_own_data_keeps_its_share_beside_a_much_slower_site() -> None:
    machines = [Machine(0, False, each, 48, 48 * 60, n) for n, each in enumerate((0.1, 1.5))]
    played = play_with(Case(0, "own", tuple(machines), 1), list("abcd"))
    assert (played.codes, played.broken) == ((COMPLETE,), "")


def test_loops_of_unknown_length_train_through_an_outage_and_repeat_nothing() -> None:
    steady, struck = two_sites("marked"), two_sites("marked", Fault("syncer", 0, 200, 100))
    worlds = [JobWorld(replace(w.case, is_countable=False), w.names) for w in (steady, struck)]
    assert [world.up() for world in worlds] == [COMPLETE, COMPLETE]
    assert worlds[1].clock.now_s < worlds[0].clock.now_s + 50
    assert worlds[1].oracle.shares_of_config()[1] < 0.01


@pytest.mark.parametrize("way", ["trainer", "sliced"])
def test_progress_never_goes_backwards_when_sites_are_killed(way: Way) -> None:
    world = two_sites(way, *(Fault("kill", n % 2, 100 * n) for n in range(1, 5)))
    shown: list[float] = []
    for at_s in range(20, 600, 2):
        world.clock.at(at_s, lambda: shown.append(world.status()["share_trained"]))
    assert world.up() == COMPLETE
    assert shown == sorted(shown) and shown[-1] > 0.8


def test_restarted_loop_does_not_stand_in_for_a_site_with_other_data() -> None:
    """Few seeds have all of this: a lost site, a restarted one, and a slow one that leads."""
    machines = [Machine(0, False, each, 48, 48 * 120, n) for n, each in enumerate((0.1, 0.1, 0.5))]
    faults = Fault("lose", 0, 100), Fault("kill", 1, 300)
    played = play_with(Case(0, "own_loop", tuple(machines), 1, faults=faults), list("abcdef"))
    assert (played.codes, played.broken) == ((SUSPENDED, COMPLETE), "")


def test_site_that_replaces_a_finished_one_does_not_train_its_data_again() -> None:
    machines = [Machine(0, False, each, 48, 48 * 120, n) for n, each in enumerate((0.1, 0.5))]
    case = Case(0, "own_loop", tuple(machines), 1, faults=(Fault("replace", 0, 900, 30),))
    played = play_with(case, list("abcd"))
    assert (played.codes, played.broken) == ((COMPLETE,), "")


def test_stopped_run_does_not_wait_for_an_evaluation_to_end() -> None:
    machine = Machine(0, False, 0.1, 48, 48 * 120)
    faults = Fault("evaluate", 0, 100, 5 * MAX_HELD_S), Fault("down", 0, 200)
    world = JobWorld(Case(0, "trainer", (machine, machine), 1, faults=faults), list("abcd"))
    assert world.up() == INCOMPLETE
    assert world.clock.now_s < 2 * MAX_HELD_S
