"""How much work is merged if learners differ in speed, or in their links.

This simulates whole runs in virtual time, with the default settings. So every machine gives the
same results.

    python benchmarks/unlike_islands.py [--minutes 10] [--seeds 3]
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.wire import body_sizes
from atoll.simulator.world import Conditions, World

FRAGMENT_NUMEL = 1 << 20
Kind = tuple[float, float]
"""Seconds for a step, and for uploading a fragment."""
USUAL: Kind = (1.0, 0.2)
RUNS: dict[str, Sequence[Kind]] = {
    "four alike": [USUAL] * 4,
    "one, and three 2 times slower": [USUAL] + [(2.0, 0.2)] * 3,
    "one, and three 4 times slower": [USUAL] + [(4.0, 0.2)] * 3,
    "one, and three 20 times slower": [USUAL] + [(20.0, 0.2)] * 3,
    "seven, and one 10 times slower": [USUAL] * 7 + [(10.0, 0.2)],
    "two, and one whose uploads take 2 s": [USUAL] * 2 + [(1.0, 2.0)],
    "two, and one whose uploads take 10 s": [USUAL] * 2 + [(1.0, 10.0)],
    "one, and one whose uploads take 40 s": [USUAL, (1.0, 40.0)],
}


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=10.0, help="virtual time of a run")
    parser.add_argument("--seeds", type=int, default=3)
    arguments = parser.parse_args()
    print("| learners | merged | merged of the first | merged of the last |\n|---|---|---|---|")
    for name, kinds in RUNS.items():
        runs = [
            shares_merged(kinds, seed, 60 * arguments.minutes) for seed in range(arguments.seeds)
        ]
        shares = [sum(each) / len(each) for each in zip(*runs, strict=True)]
        print(f"| {name} | " + " | ".join(f"{share:.0%}" for share in shares) + " |", flush=True)


def shares_merged(kinds: Sequence[Kind], seed: int, seconds: float) -> tuple[float, float, float]:
    """The share of tokens that were merged: in total, of the first and of the last learner."""
    settings = ProtocolSettings(M=len(kinds))
    sizes = body_sizes([FRAGMENT_NUMEL] * settings.P, "int4", "int4")
    islands = [
        SiteSpec(f"island-{number}", step_s, link=Link(up_bytes_s=sizes.up[0] / upload_s))
        for number, (step_s, upload_s) in enumerate(kinds)
    ]
    # Without its sizes, a run wouldn't fit its rounds to the links.
    run = RunSettings("run", "layout", 10**12, up_bytes=sum(sizes.up), down_bytes=sum(sizes.down))
    world = World(settings, run, islands, Conditions(seed=seed, sizes=sizes, check=False))
    world.run_for(seconds)
    cores = [world.learners[each.name].core.state for each in islands]
    merged = [sum(each.ledger.merged for each in core.holdings) / settings.P for core in cores]
    trained = [core.tokens for core in cores]
    return sum(merged) / sum(trained), merged[0] / trained[0], merged[-1] / trained[-1]


if __name__ == "__main__":
    main()
