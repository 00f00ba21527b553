"""How learners and their pseudo-gradients are identified, and the metadata of a pseudo-gradient.

A learner keeps its name when it restarts, but begins a new *life* each time it joins. The syncer
numbers the lives (`incarnation`), and the learner numbers its pseudo-gradients. So "a.3.17" is
pseudo-gradient 17 of learner a in life 3, and a late upload from an earlier life can't be mistaken
for a current one.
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
"""How a pseudo-gradient or a version is compressed: with the run's codec, or to 2 bits per value
for slow links (`method/codings.py`).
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
    """How a learner's training has changed one fragment of the model.

    This is only the metadata, which is all that the cores see. The values travel separately.
    """

    id: PseudoGradientId
    fragment: int
    base: int
    """The version of the fragment from which the values are the difference."""
    first_token: int
    """Where the work begins, in the learner's count of trained tokens."""
    end_token: int
    """Where the work ends, in the same count."""
    steps: int
    """How many steps of training it contains."""
    call: int
    """The round that asked for it; 0 if the learner took it because it is leaving."""
    at_step: int
    """The learner's step at which it was taken."""
    sync_interval: int = 0
    """How many steps the links needed for a round at that time."""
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
    """The digest of a model's initial weights, computed from each fragment's digest."""
    return hashlib.sha256(" ".join(fragments).encode()).hexdigest()[:32]
