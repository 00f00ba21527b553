"""Plays generated cases. With STORY=1 in the environment, it prints every command's output."""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from hypothesis import HealthCheck, Phase, given, seed, settings

from hostile.play import Case, World, cases

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--cases", type=int, default=200)
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--shrink", action="store_true", help="simplify a failing case, which is slow")
options = parser.parse_args()


@seed(options.seed)
@settings(
    max_examples=options.cases,
    deadline=None,
    database=None,
    suppress_health_check=list(HealthCheck),
    phases=[Phase.generate, *[Phase.shrink] * options.shrink],
    report_multiple_bugs=False,
)
@given(cases())
def play(case: Case) -> None:
    world.play(case)


with tempfile.TemporaryDirectory(prefix="hostile-") as folder:
    world = World(Path(folder).resolve())
    play()
print(f"{options.cases} cases passed. The commands' exit codes:")
for (command, code), count in sorted(world.exit_codes.items()):
    print(f"  {command} {code}: {count}")
