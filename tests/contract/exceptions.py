"""How large are the contract's exceptions? Prints the numbers of docs/decisions/endings.md.

PYTHONPATH=tests python -m contract.exceptions
"""

from __future__ import annotations

from dataclasses import replace

from contract.cases import NEVER_S, Case, Fault, Machine, draw
from contract.oracle import SUSPENDED
from contract.play import JobWorld, play_with

HERE = Machine(comes_s=0, is_queued=False, sample_s=0.1, batch_size=48, num_samples=48 * 240)
ABSENT = replace(HERE, comes_s=NEVER_S)
TRAINER = Case(0, "trainer", (HERE, HERE), epochs=1)
"""It takes about 600 s."""
SLICED = replace(TRAINER, way="sliced")
CASES = {
    "a trainer": TRAINER,
    "a trainer, no syncer for 100 s in the middle": replace(
        TRAINER, faults=(Fault("syncer", 0, 250, 100),)
    ),
    "a trainer, no syncer for 300 s from just before the end": replace(
        TRAINER, faults=(Fault("syncer", 0, 550, 300),)
    ),
    "a trainer, a link is cut for 100 s": replace(TRAINER, faults=(Fault("cut", 0, 250, 100),)),
    "a trainer's stream, no syncer for 300 s from just before the end": replace(
        TRAINER, way="stream", counts_steps=True, faults=(Fault("syncer", 0, 550, 300),)
    ),
    "slices of sorted batches, whose size differs by site": replace(
        SLICED, machines=(HERE, replace(HERE, batch_size=24)), sorts_batches=True
    ),
    "slices, a link is cut for 100 s": replace(SLICED, faults=(Fault("cut", 0, 250, 100),)),
    "slices, a link is cut for 200 s": replace(SLICED, faults=(Fault("cut", 0, 250, 200),)),
    "slices, a site never comes": replace(SLICED, machines=(HERE, ABSENT)),
    "shards that are declared IID, one at a site three times slower": replace(
        TRAINER, way="shards", machines=(HERE, replace(HERE, sample_s=0.3, dataset=1))
    ),
    "non-IID data at four sites, one of them slow": draw(864),
    "slices of unknown length, the first site is cut off for 31 min": draw(200618),
    "slices, one script quits while the other site is cut off": draw(3001781),
    "non-IID data, a site is lost during the other's pause of 58 min": draw(528329),
    "three sites evaluate for an hour, while a fourth finishes the run": draw(200050016),
    "a trainer stops early, at the last step of its config": draw(3002396),
    "marks, one script quits, and the other site only comes for the repeated command": replace(
        TRAINER, way="marked", machines=(replace(HERE, quits_at=0.3), ABSENT)
    ),
}


def main() -> None:
    for name, case in CASES.items():
        names = list("abcdefgh")[: 2 * case.M]
        world = JobWorld(case, names)
        code = world.up()
        merged, repeated = world.oracle.shares_of_config()
        ending = f"exit {code} after {world.clock.now_s / 60:.0f} min"
        print(f"{name}: {ending}, {merged:.0%} merged, {repeated:.0%} twice")
        if code == SUSPENDED:
            print(f"  then, with the command repeated: {play_with(case, names).codes[1:]}")


if __name__ == "__main__":
    main()
