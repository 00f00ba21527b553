"""What a merge rule costs the syncer, and how much it improves the loss: to choose `SHARE`.

    python studies/quality/price.py            # about a quarter of an hour of one core

It prints the CPU time for a matrix of 4096 x 11008, and the held-out loss of eight learners in
`lockstep.py` (one seed, the text for tuning).
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch
from torch import Tensor

from atoll.tensors.isotropic import isotropic
from in_memory import FragmentMerger, FragmentState
from lockstep import Lockstep, Merge

MATRIX = (4096, 11008)

Rule = Callable[[Tensor], Tensor]


def equal(matrix: Tensor) -> Tensor:
    """Set all singular values to their mean."""
    u, strengths, v = torch.linalg.svd(matrix.float(), full_matrices=False)
    found: Tensor = u @ v * strengths.mean()
    return found.bfloat16()


def leading(share: int) -> Rule:
    """Treat one in `share` directions separately, even in small matrices."""
    return lambda matrix: isotropic(matrix, -(-min(matrix.shape) // share))


RULES: Mapping[str, Rule] = {
    "mean": lambda matrix: matrix,
    **{f"one direction in {share}": leading(share) for share in (16, 8, 4, 2)},
    "every direction (SVD)": equal,
}


def main() -> int:
    """Print a line for each rule on the command line, or for all rules."""
    torch.set_num_threads(1)
    torch.set_float32_matmul_precision("medium")
    for name in sys.argv[1:] or RULES:
        took = "" if name.startswith("every") else f"{core_s(RULES[name]):.1f} s"
        print(f"| {name} | {took} | {Lockstep(merge_with(RULES[name])).run():.4f} |", flush=True)
    return 0


def core_s(rule: Rule) -> float:
    """CPU seconds of a rule: the best of three runs."""
    generator = torch.Generator().manual_seed(0)
    left, right = (torch.randn(side, 64, generator=generator) for side in MATRIX)
    matrix = (torch.randn(MATRIX, generator=generator) + left @ right.T).bfloat16()
    times_s = []
    for _ in range(3):
        began_s = time.thread_time()
        rule(matrix)
        times_s.append(time.thread_time() - began_s)
    return min(times_s)


def merge_with(rule: Rule) -> Merge:
    """A merge that applies `rule` to each matrix of the mean."""

    def merge(merger: FragmentMerger, state: FragmentState, changes: Tensor) -> FragmentState:
        mean = changes.mean(0).bfloat16()
        for piece in merger.fragment.pieces:
            if piece.kind == "matrix":
                matrix = mean[piece.offset : piece.stop].view(piece.row_stop - piece.row_start, -1)
                matrix.copy_(rule(matrix))
        return merger.apply(state, mean)

    return merge


if __name__ == "__main__":
    sys.exit(main())
