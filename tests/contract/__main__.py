"""A swarm for jobs: random jobs, arrivals and faults, checked against docs/reference/outcomes.md.

PYTHONPATH=tests python -m contract --seeds 5000 --first 1000000
PYTHONPATH=tests python -m contract --seeds 1 --first 17 --story
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from pprint import pprint

import torch

from contract.cases import draw, with_any_loader, with_more_trouble
from contract.play import play


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000, help="how many jobs")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--story", action="store_true", help="print each case, and what happens")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    if arguments.story:
        for seed in seeds:
            pprint(with_more_trouble(with_any_loader(draw(seed))), width=100)
            print(play(seed, tells_story=True))
        return 0
    endings, num_broken = Counter[tuple[str, tuple[int, ...]]](), 0
    with ProcessPoolExecutor() as pool:
        for number, played in enumerate(pool.map(play, seeds, chunksize=4), 1):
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
    print(f"{num_broken} of {len(seeds)} jobs broke a promise")
    return int(num_broken > 0)


if __name__ == "__main__":
    sys.exit(main())
