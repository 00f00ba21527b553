"""How learners, their lives and their cuts are identified.

A learner keeps its name when it restarts, but begins a new life each time. The syncer numbers the
lives (*incarnation*). The learner numbers its cuts.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

LONGEST_NAME = 64
is_name = re.compile(rf"[A-Za-z0-9_-]{{1,{LONGEST_NAME}}}").fullmatch
"""Whether this can be a learner's name. It is part of paths, and of the names of cuts."""


@dataclass(frozen=True, slots=True, order=True)
class CutId:
    """One cut of one life of one learner."""

    learner: str
    incarnation: int
    number: int

    def __str__(self) -> str:
        return f"{self.learner}.{self.incarnation}.{self.number}"


@dataclass(frozen=True, slots=True)
class Cut:
    """A copy of a fragment that a learner took between two steps, and what it has trained.

    The work is the difference from version `base`: `steps` steps, from `first_token` to `end_token`
    in the learner's own count. `call` is the round that asked for it (0: none, the learner is
    leaving), `at_step` the learner's step.
    """

    id: CutId
    fragment: int
    base: int
    first_token: int
    end_token: int
    steps: int
    call: int
    at_step: int

    @property
    def tokens(self) -> int:
        """How many tokens of work it contains."""
        return self.end_token - self.first_token


@dataclass(frozen=True, slots=True)
class Mark:
    """The last cut of a learner that was merged into a fragment, and in which version."""

    learner: str
    incarnation: int
    cut: int
    version: int
