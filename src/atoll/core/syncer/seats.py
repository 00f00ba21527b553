"""Where each site is in a stream, so that a restarted or an added site repeats no rows.

A stream has no indices, so its rows can't be leased. Instead each trusted site has a *seat*, and
takes every M-th row (`jobs/streams.py`). A site that replaces another gets its seat. With M = 2:

    a and b have read up to rows 900 and 700    the log has that, at most H steps later
    b is restarted                              it skips to row 700
    c joins                                     from row 900 on there are three seats

After a crash, a site goes on from the row in the log. So it reads again about as much as it has
lost of its work.
"""

from __future__ import annotations

from dataclasses import dataclass, field

MOST_ADDED = 32
"""Further sites share a seat with another."""


@dataclass(slots=True)
class Seats:
    """Only records change this."""

    rows: dict[int, int] = field(default_factory=dict)
    """How far each seat has read."""
    added_at: list[int] = field(default_factory=list)
    """For each seat beyond the first M, the row from which it exists."""

    def take(self, seat: int, M: int, furthest_row: int) -> None:
        """A site with this seat reads a stream."""
        while M + len(self.added_at) <= seat and len(self.added_at) < MOST_ADDED:
            self.rows[M + len(self.added_at)] = furthest_row
            self.added_at.append(furthest_row)
