"""What placeholders do to a loop's time and to its model. Prints the table in the docs.

    python studies/same_config/marks.py [--write]

The tasks and the metrics are those of `slices.py`. It takes five minutes, and needs the same.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch

import atoll
from harness import parser_of, write_results
from same_config.slices import NUM_STEPS, SITE, BatchNorm, Head, Maker, loops, measured


def one_after_the_other(**changes: Any) -> Maker:
    """The second site leaves its queue when the first has ended its part."""
    sites = [SITE, replace(SITE, joins_at_s=0.6 * NUM_STEPS * SITE.step_s)]
    return lambda task, seed: atoll.simulate(
        replace(task, **changes), sites, seed=seed, num_scores=1
    )


def main() -> None:
    arguments = parser_of(__doc__).parse_args()
    torch.set_num_threads(1)
    results = {}
    for name, task in {"head": Head(), "BatchNorm": BatchNorm()}.items():
        for placeholder, num_sites, slowness in product(("batch", "length"), (2, 4), (1, 2)):
            label = f"{name}, {placeholder}, {num_sites} sites, speeds of {slowness}:1"
            results[label] = measured(
                task, loops(num_sites, slowness, loop=f"marked {placeholder}")
            )
            print(label, results[label], flush=True)
        for placeholder in ("batch", "length"):
            label = f"{name}, {placeholder}, 2 sites, one after the other"
            results[label] = measured(task, one_after_the_other(loop=f"marked {placeholder}"))
            print(label, results[label], flush=True)
    if arguments.write:
        write_results("same_config_marks", results)


if __name__ == "__main__":
    main()
