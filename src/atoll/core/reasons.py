"""Why something was decided: a code for programs, a sentence for people.

Reasons are compared by code only, because the numbers in a sentence may differ in a replay.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from atoll.core import problems
from atoll.core.explain import BY_HAND, Audience, explain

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
    encoded_problem: str = field(compare=False, default="")
    """The facts behind the sentence, if its advice depends on the audience (`problems.encode`)."""

    @staticmethod
    def of(code: str, problem: problems.Problem) -> Reason:
        """A reason that keeps a problem's facts. Its sentence is for a run started by hand."""
        return Reason(code, explain(problem, BY_HAND), problems.encode(problem))

    @property
    def problem(self) -> problems.Problem | None:
        """The problem that this reason was made of, if any."""
        return problems.decode(self.encoded_problem)

    def worded_for(self, audience: Audience) -> Reason:
        """This reason, with the advice for another audience in its sentence."""
        problem = self.problem
        return self if problem is None else replace(self, sentence=explain(problem, audience))

    def __str__(self) -> str:
        return self.sentence or self.code
