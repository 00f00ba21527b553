"""A swarm for jobs: random jobs, arrivals and faults, checked against docs/reference/outcomes.md.

PYTHONPATH=tests python -m contract --seeds 5000 --first 1000000
PYTHONPATH=tests python -m contract --seeds 5000 --first 1000000 --troubled
PYTHONPATH=tests python -m contract --seeds 1 --first 17 --story
"""

from __future__ import annotations

import argparse
import gc
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pprint import pprint

import torch

from contract.cases import case_of
from contract.play import play


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000, help="how many seeds")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--story", action="store_true", help="print each case, and what happens")
    parser.add_argument(
        "--troubled",
        action="store_true",
        help="find bugs sooner: skip the jobs with little trouble, and try one order of names",
    )
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    cases = [case for case in map(case_of, seeds) if case.is_troubled or not arguments.troubled]
    if arguments.story:
        for case in cases:
            pprint(case, width=100)
            print(play(case, tells_story=True))
        return 0
    endings, num_broken = Counter[tuple[str, tuple[int, ...]]](), 0
    with ProcessPoolExecutor(initializer=gc.freeze) as pool:  # or collections scan torch's objects
        results = pool.map(partial(play, is_once=arguments.troubled), cases, chunksize=4)
        for number, played in enumerate(results, 1):
            endings[played.way, played.codes] += 1
            if played.broken:
                num_broken += 1
                print(
                    f"seed {played.seed} ({played.way}, exit {played.codes}): {played.broken}",
                    flush=True,
                )
            if number % 500 == 0:
                print(f"{number} jobs, {num_broken} broke a promise", file=sys.stderr)
    for way in sorted({way for way, _ in endings}):
        codes = [f"{codes}: {count}" for (of, codes), count in sorted(endings.items()) if of == way]
        print(f"{way:11} exit codes {', '.join(codes)}")
    print(f"{num_broken} of {len(cases)} jobs broke a promise")
    return int(num_broken > 0)


if __name__ == "__main__":
    sys.exit(main())
