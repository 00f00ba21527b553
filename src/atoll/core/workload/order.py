"""A shuffled order of a dataset's items, computed index by index.

`learner/data.py` uses it to turn leased positions into sample indices. Every site computes the same
order from the same seed, so the syncer only has to hand out positions.

The permutation is never stored, so a dataset of 10^10 items costs no more than a dataset of ten.
For every size and seed, `permuted` is a bijection of range(size).
"""

from __future__ import annotations

from dataclasses import dataclass

_MASK_64 = 2**64 - 1
_GOLDEN = 0x9E3779B97F4A7C15
_NUM_ROUNDS = 6


def _mix(value: int) -> int:
    """Scatter 64 bits (the finaliser of splitmix64)."""
    value &= _MASK_64
    value = ((value ^ (value >> 30)) * 0xBF58476D1CE4E5B9) & _MASK_64
    value = ((value ^ (value >> 27)) * 0x94D049BB133111EB) & _MASK_64
    return value ^ (value >> 31)


def permuted(index: int, size: int, seed: int) -> int:
    """The item at `index` in the permutation of range(size) selected by `seed`.

    A Feistel network permutes range(n), where n is the smallest power of four that is at least
    `size`. If the result is outside range(size), the network is applied again. On average this
    takes at most four tries.
    """
    half_bits = max(1, ((size - 1).bit_length() + 1) // 2)
    mask, value = (1 << half_bits) - 1, index
    while True:
        left, right, key = value >> half_bits, value & mask, _mix(seed)
        for _ in range(_NUM_ROUNDS):
            key = (key + _GOLDEN) & _MASK_64
            left, right = right, left ^ (_mix(right ^ key) & mask)
        value = (left << half_bits) | right
        if value < size:
            return value


@dataclass(frozen=True, slots=True)
class EpochOrder:
    """An endless order: each epoch visits every item once, newly shuffled."""

    size: int
    seed: int

    def at(self, position: int) -> int:
        """The item at `position`, counted from the start of the first epoch."""
        epoch, index = divmod(position, self.size)
        return permuted(index, self.size, _mix(self.seed + _GOLDEN * (epoch + 1)))
