"""How learners, their lives and their pseudo-gradients are identified.

A learner keeps its name when it restarts, but begins a new life each time. The syncer numbers the
lives (*incarnation*). The learner numbers its pseudo-gradients.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Literal

LONGEST_NAME = 64
is_name = re.compile(rf"[A-Za-z0-9_-]{{1,{LONGEST_NAME}}}").fullmatch
"""Whether a string is a valid learner name. Names appear in paths and in pseudo-gradient IDs."""
Coding = Literal["usual", "int2"]
"""How a pseudo-gradient or a version travels: in the run's codec, or with fewer bits
(`sync_interval.py`).
"""
USUAL: Final = "usual"


@dataclass(frozen=True, slots=True, order=True)
class PseudoGradientId:
    """One pseudo-gradient of one life of one learner."""

    learner: str
    incarnation: int
    number: int

    def __str__(self) -> str:
        return f"{self.learner}.{self.incarnation}.{self.number}"


@dataclass(frozen=True, slots=True)
class PseudoGradient:
    """How a learner's training has changed a fragment. The cores only know these facts about it.

    Its values are the difference from version `base`: the work of `steps` steps, from `first_token`
    to `end_token` in the learner's own count. `call` is the round that asked for it (0 if the
    learner took it because it is leaving). `at_step` is the step at which it was taken, and
    `sync_interval` is how many steps the links needed for a round at that time.
    """

    id: PseudoGradientId
    fragment: int
    base: int
    first_token: int
    end_token: int
    steps: int
    call: int
    at_step: int
    sync_interval: int = 0
    coding: Coding = USUAL

    @property
    def tokens(self) -> int:
        """How many tokens of work it contains."""
        return self.end_token - self.first_token


@dataclass(frozen=True, slots=True)
class LastMerged:
    """A learner's last merged pseudo-gradient of a fragment, and the version that contains it."""

    incarnation: int
    number: int
    version: int


def digest_of_weights(fragments: Iterable[str]) -> str:
    """The digest of a model's initial weights, from those of its fragments' version 0."""
    return hashlib.sha256(" ".join(fragments).encode()).hexdigest()[:32]
