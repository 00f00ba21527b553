"""Records which samples of a leased dataset a simulated run has trained on, to find skipped ones.

A *lease* gives a site blocks of samples. A sample is identified by its position in the order in
which the run reads the dataset.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from atoll.core.workload.leases import LeaseBook


class SampleUse(NamedTuple):
    """One training step that used a sample."""

    learner: str
    incarnation: int
    """Changes each time that the learner joins the run."""
    tokens: int
    """The learner's tokens since it joined, including this step's."""


@dataclass(slots=True)
class TrainedSamples:
    """Call `record` for every step, and `lost_samples` to check the run so far."""

    items: dict[int, list[SampleUse]] = field(default_factory=dict)
    """The steps that have used each sample, by the sample's position."""

    def record(self, learner: str, incarnation: int, tokens: int, positions: list[int]) -> None:
        """Record that a step has trained on the samples at these positions."""
        for position in positions:
            self.items.setdefault(position, []).append(SampleUse(learner, incarnation, tokens))

    def lost_samples(self, book: LeaseBook) -> list[int]:
        """The positions that were never trained on, although the syncer considers them done.

        `book` is the syncer's account of the leases. A block is done if it was handed out, and is
        neither still leased nor returned to be handed out again.
        """
        done = set(range(book.first_new_block)).difference(book.returned)
        for leases in book.by_life.values():
            for lease in leases:
                done.difference_update(lease.blocks)
        lost: list[int] = []
        for block in sorted(done):
            positions = book.positions_of(range(block, block + 1))
            lost += [position for position in positions if position not in self.items]
        return lost
