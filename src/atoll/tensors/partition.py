"""Splits a model's tensors into P fragments of about equal size, for `Layout`.

It uses only names and shapes, so every learner gets the same fragments. Ties are broken by the
order of the tensors, then by row, then by the bin's number.

This is greedy bin packing, with one bin per fragment. Tensors with more than N/P elements (N is the
total) are split along their first dimension. Then the largest piece repeatedly goes into the
smallest bin. Embeddings get their own fragments if the largest bin stays below 4/3 of N/P.
Otherwise they are mixed with the rest.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from atoll.core.arithmetic import ceil_div
from atoll.tensors.pieces import FragmentLayout, FragmentPiece, TensorSpec

MAX_REFINEMENT = 8
"""To improve the balance, the size limit for pieces may shrink to N/P divided by this."""


@dataclass(frozen=True, slots=True, order=True)
class Rows:
    """Rows of one tensor that still need a fragment."""

    tensor_index: int
    row_start: int
    row_stop: int
    numel: int


Bins = list[list[Rows]]


def partition(tensors: Sequence[TensorSpec], num_fragments: int) -> tuple[FragmentLayout, ...]:
    """Put every row into exactly one fragment. No fragment is left empty."""
    if not tensors:
        raise ValueError("there is nothing to merge: no tensor is trained")
    assert num_fragments >= 1, "the run's settings have checked P"
    for spec in tensors:
        if spec.numel == 0:
            raise ValueError(f"{spec.name} has no elements: leave it out")
    num_rows = sum(spec.num_rows for spec in tensors)
    if num_fragments > num_rows:
        raise ValueError(
            f"{num_rows} rows can't be split into {num_fragments} fragments: set P to {num_rows} "
            "or less"
        )
    fragments = []
    for parts in _balanced(tensors, num_fragments):
        pieces = []
        offset = 0
        for part in sorted(parts):
            spec = tensors[part.tensor_index]
            piece = FragmentPiece(
                name=spec.name,
                kind=spec.kind,
                is_buffer=spec.is_buffer,
                row_start=part.row_start,
                row_stop=part.row_stop,
                offset=offset,
                numel=part.numel,
                stacked_columns=spec.stacked_columns,
            )
            pieces.append(piece)
            offset += part.numel
        fragments.append(FragmentLayout(tuple(pieces)))
    return tuple(fragments)


def _balanced(tensors: Sequence[TensorSpec], num_fragments: int) -> Bins:
    """Try packings with ever smaller pieces, and return the first that is balanced. If none is,
    return the packing whose largest bin is smallest.

    A packing is balanced if no bin exceeds 4/3 of the mean, or of a single row if that is larger. A
    packing with an empty bin is useless, so the pieces keep shrinking until every bin has one.
    """
    mean_numel = sum(spec.numel for spec in tensors) / num_fragments
    target_numel = max(mean_numel, *(spec.row_numel for spec in tensors)) * 4 / 3
    attempts: list[Bins] = []
    for embedding_bins in _embedding_bin_counts(tensors, num_fragments):
        refinement = 1
        while True:
            limit_numel = mean_numel / refinement
            bins = _pack(tensors, num_fragments, embedding_bins, limit_numel)
            fills_all_bins = all(bins)
            if fills_all_bins and _largest_numel(bins) <= target_numel:
                return bins
            if fills_all_bins:
                attempts.append(bins)
            are_single_rows = limit_numel < 1
            if are_single_rows or (fills_all_bins and refinement >= MAX_REFINEMENT):
                break
            refinement *= 2
    assert attempts, "single rows always fill all bins"
    return min(attempts, key=_largest_numel)


def _largest_numel(bins: Bins) -> int:
    return max(sum(part.numel for part in parts) for parts in bins)


def _embedding_bin_counts(tensors: Sequence[TensorSpec], num_fragments: int) -> list[int]:
    """Candidate numbers of bins to reserve for embeddings, best first; 0 reserves none."""
    embedding_numel = sum(spec.numel for spec in tensors if spec.kind == "embedding")
    numel = sum(spec.numel for spec in tensors)
    if num_fragments < 2 or embedding_numel in (0, numel):
        return [0]
    # Their proportional share of the bins, rounded down or up.
    share = embedding_numel * num_fragments // numel
    counts = {max(1, share), share + 1}
    smallest_bins_first = sorted(
        counts, key=lambda count: (ceil_div(embedding_numel, count), count)
    )
    return [count for count in smallest_bins_first if count < num_fragments] + [0]


def _pack(
    tensors: Sequence[TensorSpec], num_fragments: int, embedding_bins: int, limit_numel: float
) -> Bins:
    """Split the tensors into pieces of about `limit_numel` at most, and pack them into bins. The
    first `embedding_bins` bins are reserved for embeddings.
    """
    embeddings: list[Rows] = []
    others: list[Rows] = []
    for index, spec in enumerate(tensors):
        if embedding_bins > 0 and spec.kind == "embedding":
            embeddings += _split(index, spec, limit_numel)
        else:
            others += _split(index, spec, limit_numel)
    apart = _largest_first(embeddings, embedding_bins)
    return apart + _largest_first(others, num_fragments - embedding_bins)


def _split(index: int, spec: TensorSpec, limit_numel: float) -> list[Rows]:
    """Split into nearly equal row ranges. Rows stay whole, so a range may exceed the limit."""
    num_parts = min(spec.num_rows, -int(-spec.numel // limit_numel))  # rounded up
    bounds = [part * spec.num_rows // num_parts for part in range(num_parts + 1)]
    return [
        Rows(index, start, stop, (stop - start) * spec.row_numel)
        for start, stop in pairwise(bounds)
    ]


def _largest_first(parts: Sequence[Rows], num_bins: int) -> Bins:
    """Repeatedly put the largest part into the smallest bin. The largest bin ends up at most 4/3 of
    its optimal size.
    """
    bins: Bins = [[] for _ in range(num_bins)]
    loads = [(0, number) for number in range(num_bins)]
    for part in sorted(parts, key=lambda part: (-part.numel, part)):
        load, number = loads[0]
        bins[number].append(part)
        heapq.heapreplace(loads, (load + part.numel, number))
    return bins
