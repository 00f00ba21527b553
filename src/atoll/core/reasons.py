"""Why something was decided: a code for programs, a sentence for people.

Reasons are compared by code only, because the numbers in a sentence may differ in a replay.
"""

from __future__ import annotations

from dataclasses import dataclass, field

ENDED = "ended"
REPLACED = "replaced"
LIFE_OVER = "life_over"
"""Why a learner no longer takes part. `ENDED`: the run has ended. `REPLACED`: a newer process has
taken its name. `LIFE_OVER`: the syncer ended its life while it was still training, and it may ask
for a new one.
"""

SUSPENDED = "suspended"
"""The run has sent its sites home, and goes on when they are started again (`method/ending.py`)."""

STALLED, HUNG = "stalled", "hung"
"""A site's work doesn't count (`method/stalls.py`). A restart may only cure the second."""

NO_LENGTH_YET = "no_length_yet"
"""A guest has to wait until a trusted site has given the run a length."""

OLD_COPY = "old_copy"
"""The syncer lacks versions that the learner has seen."""


@dataclass(frozen=True, slots=True)
class Reason:
    """Why an effect was produced."""

    code: str
    sentence: str = field(compare=False, default="")

    def __str__(self) -> str:
        return self.sentence or self.code
