"""Runs the clock of `atoll.simulate` until the run ends, diverges or is stuck, and scores it."""

from __future__ import annotations

import math
from collections.abc import Callable

from atoll.core.reasons import ENDED
from atoll.simulator.training.task import Curve, Task, progress_bar
from atoll.simulator.training.tensors import RunTensors
from atoll.simulator.world import World
from atoll.tensors.merge import MergeError

STUCK_S = 3 * 3600.0
"""A simulation gives up after about this long without a merge. This is longer than any timeout of
the protocol. A run whose sites are all gone has no timeout, and would wait forever."""


def run_to_end(
    task: Task, tensors: RunTensors, num_scores: int, last_recovery_s: float
) -> tuple[Curve, str]:
    """Run the simulation, scoring the model at even intervals. Returns the scores, and why the run
    has ended.

    The run doesn't count as stuck before `last_recovery_s`, when the last site joins or the last
    failure ends.
    """
    world = tensors.world
    curve = Curve()

    def steps_done() -> float:
        return tensors.num_samples / task.batch_size

    def score() -> float:
        return task.score_of(tensors.shared.model())

    curve.add(steps=0.0, seconds=0.0, score=score())
    try:
        with progress_bar(f"{len(world.learners)} sites") as show:

            def after_merge() -> None:
                steps = steps_done()
                show(steps / task.steps)
                # With 20 scores, score k is due after k / 20 of the steps. The last is added below.
                next_score = len(curve.steps)
                if next_score < num_scores and next_score <= num_scores * steps / task.steps:
                    curve.add(steps, world.clock.now_s, score())

            why = _run_clock(world, last_recovery_s, after_merge)
        final_score = score()
    except MergeError as error:
        why = f"it has diverged: {error}"
        final_score = math.nan
    curve.add(steps_done(), world.clock.now_s, final_score)
    return curve, why


def _run_clock(world: World, last_recovery_s: float, after_merge: Callable[[], None]) -> str:
    """Run the clock until the run ends or is stuck, and return the reason."""
    num_merges = 0
    idle_since_s = last_recovery_s
    while True:
        state = world.syncer.core.state  # a restart of the syncer replaces this object
        if state.phase == ENDED:
            return state.why
        if state.tally.merges != num_merges:
            num_merges = state.tally.merges
            idle_since_s = max(last_recovery_s, world.clock.now_s)
            after_merge()
        has_run_an_action = world.clock.run_one()
        if not has_run_an_action or _is_stuck(world, idle_since_s):
            return f"it can't continue: {world.syncer.core.status()['waiting'] or 'no merges'}"


def _is_stuck(world: World, idle_since_s: float) -> bool:
    """Whether too much time has passed since `idle_since_s` for another merge to be expected."""
    idle_s = world.clock.now_s - idle_since_s
    if idle_s < STUCK_S:  # a shortcut, because this is called after every event
        return False
    step_s = max(node.spec.step_s for node in world.learners.values())
    # With slow steps or links, a healthy round can be long too, so allow for two more rounds.
    # A round has H steps, or more if the syncer has lengthened it for the links.
    round_steps = max(world.settings.H, world.syncer.core.state.needed_steps)
    return idle_s > STUCK_S + 2 * step_s * round_steps
