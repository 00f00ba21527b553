"""Compares two sites' data with a tolerance, so that rounding errors don't make it look different.

A hash changes completely if a CPU resizes an image a little differently. So sites also describe
their samples with a *sketch*: a few numbers that only change a little when the samples do.
`learner/dataloader/sketching.py` computes them. A sketch is too short to reconstruct a sample.
"""

from __future__ import annotations

from collections.abc import Iterator

Sketch = tuple[float, ...]
"""One number for each sample or field that is described. Empty if nothing is known."""
LEFT_OUT = 0.0
"""Stands for a field that is the same in most samples, and so can't tell samples apart."""
TOLERANCE = 0.01
"""Different samples are about 1 apart. Rounding a tenth of an image's pixels the other way moves
its number by about 0.002.
"""


def _comparisons(ours: Sketch, theirs: Sketch) -> Iterator[bool]:
    for one, other in zip(ours, theirs, strict=False):
        yield LEFT_OUT not in (one, other) and abs(one - other) <= TOLERANCE


def are_same_samples(ours: Sketch, theirs: Sketch) -> bool:
    """Whether two sketches of a dataset, with one number for each sample, agree in all of them."""
    return 0 < len(ours) == len(theirs) and all(_comparisons(ours, theirs))


def are_other_batches(ours: Sketch, theirs: Sketch) -> bool:
    """Whether two sketches of a stream, with one number for each field, agree in none of them.

    One field is enough to show the same samples: the images may be augmented at random, and the
    paths may differ, while the labels agree.
    """
    return bool(ours and theirs) and not any(_comparisons(ours, theirs))
