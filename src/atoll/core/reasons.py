"""Why a core made a decision: a code for programs, and a sentence for people.

Every effect has a `Reason`, whether it is routine ("called", "merged") or an error. An error whose
advice depends on the reader also carries its facts, as a `Problem` (`problems.py`). The codes that
several packages branch on are defined here.

Reasons are compared by code only, because the numbers in a sentence may differ in a replay.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from atoll.core import problems
from atoll.core.explain import BY_HAND, Audience, explain

ENDED = "ended"
"""The run has ended."""

SUSPENDED = "suspended"
"""The run has told its sites to exit, and goes on when they are restarted (`method/ending.py`)."""

REPLACED = "replaced"
"""A newer process has joined under this learner's name."""

LIFE_OVER = "life_over"
"""The syncer has dropped a learner that is still training. The learner may ask to join again."""

STALLED = "stalled"
"""The run has stopped a site because its work isn't getting merged (`method/stalls.py`)."""

HUNG = "hung"
"""The run has stopped a site that used to work but takes no more steps. A restart may fix that."""

NO_LENGTH_YET = "no_length_yet"
"""A guest (an untrusted site) has to wait until a trusted site has given the run a length."""

OLD_COPY = "old_copy"
"""The learner has seen versions that the syncer lacks, so one has an old copy of the run."""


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
        """The facts behind this reason, if it was made by `Reason.of`."""
        return problems.decode(self.encoded_problem)

    def worded_for(self, audience: Audience) -> Reason:
        """This reason, with the advice for another audience in its sentence."""
        problem = self.problem
        return self if problem is None else replace(self, sentence=explain(problem, audience))

    def __str__(self) -> str:
        return self.sentence or self.code
