"""Checks that a simulated run trains every item of its data."""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.core.learner.lease_reader import Span
from atoll.core.syncer.leases import LeaseBook


class Violation(AssertionError):
    """Something happened that must never happen."""


@dataclass(slots=True)
class TrainedItems:
    """For each item and pass, who trained it: learner, life, and its token count after the step."""

    items: dict[tuple[int, int], list[tuple[str, int, int]]] = field(default_factory=dict)

    def trained(self, learner: str, incarnation: int, tokens: int, spans: tuple[Span, ...]) -> int:
        """Note that a step trained these items. Returns their number."""
        num_items = 0
        for span in spans:
            num_items += span.stop - span.first
            for index in range(span.first, span.stop):
                by = self.items.setdefault((span.turn, index), [])
                by.append((learner, incarnation, tokens))
        return num_items

    def lost_items(self, book: LeaseBook, turn: int = 0) -> list[int]:
        """Items of a pass that nobody has trained, and that nobody will get."""
        ahead = [(held.piece.turn, int(held.safe), held.piece.stop) for held in book.leases()]
        ahead += [(free.turn, free.first, free.stop) for free in book.free]
        if book.turn == turn:
            ahead.append((turn, book.next_index, book.items))
        coming = {i for at, first, stop in ahead if at == turn for i in range(first, stop)}
        if book.turn < turn:
            return []
        return [i for i in range(book.items) if i not in coming and (turn, i) not in self.items]
