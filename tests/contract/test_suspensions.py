"""Each way to suspend a run has a message, and following it completes the run."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from contract.cases import MAX_HELD_S, NEVER_S, Case, Fault, Machine
from contract.oracle import COMPLETE, SUSPENDED
from contract.play import JobWorld

HERE = Machine(comes_s=0, is_queued=False, sample_s=0.1, batch_size=48, num_samples=48 * 120)
QUEUED = replace(HERE, comes_s=NEVER_S, is_queued=True)
TRAINER = Case(0, "trainer", (HERE, HERE), epochs=1)
SUSPENSIONS = {
    "it has waited 60 min for b": replace(TRAINER, way="marked", machines=(HERE, QUEUED)),
    "the command has failed permanently at a, b": replace(TRAINER, bug="always_crashes"),
    "without a forward pass": replace(TRAINER, faults=(Fault("pause", 0, 100, 2 * MAX_HELD_S),)),
    "the training loops have ended by themselves": replace(
        TRAINER, way="own_loop", machines=(HERE, replace(HERE, dataset=1, quits_at=0.25))
    ),
    "has taken no step": replace(TRAINER, bug="hangs"),
    "some of their work is undone": replace(
        TRAINER, way="marked", waits_for_model=False, faults=(Fault("cut", 0, 150, 1500),)
    ),
}


@pytest.mark.parametrize("why", SUSPENSIONS)
def test_run_completes_once_the_cause_is_gone_and_the_command_is_repeated(why: str) -> None:
    world = JobWorld(SUSPENSIONS[why], list("abcd"))
    assert world.up() == SUSPENDED
    assert why in world.status()["why"]
    world.heal(random.Random(0))
    assert world.up() == COMPLETE
    world.oracle.judge(COMPLETE, world.status())
