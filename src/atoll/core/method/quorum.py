"""A round of one fragment: which learners it waits for, and when it closes.

A round is open from the call of a fragment until its merge begins. If it closes early, slow
learners are left out. If it closes late, the fast ones train for longer on an outdated version.

**It closes** as soon as one of these is true:

1. All live learners that were called have sent their pseudo-gradients. Learners with no work in any
   recent version aren't waited for. Otherwise a learner that never sends anything would delay every
   round.
2. `grace_s` has passed since the quorum was reached. The quorum is K learners that together have at
   least half of the tokens expected from live learners. K is 1 by default, so without the token
   requirement one fast learner would close every round alone.
3. K learners are in, but with less than half of the tokens, and `longest_grace_s` has passed. Such
   a round is *thin*.
4. The deadline has passed, and every loop has had the steps that it needs to answer (`is_early`).
   With the pseudo-gradients of K learners the round is merged. With fewer it is abandoned, and its
   pseudo-gradients wait for the next one. Without a deadline, a learner that hangs could block the
   fragment forever.

Late pseudo-gradients from earlier rounds are included in the merge, but can't close a round before
its deadline. If they could, the learners that are on time for this round would miss it.

`timing.py` works out these times. Guests are no part of a round (`guests.py`).
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass, field

from atoll.core.arithmetic import total
from atoll.core.events import NEVER
from atoll.core.ids import PseudoGradient
from atoll.core.method.roster import Member
from atoll.core.reasons import Reason

THIN = "thin"
ABANDONED = "abandoned"


@dataclass(slots=True)
class Round:
    """One call of one fragment, until it closes.

    `expected` has the tokens that each called learner should have, `arrived` the pseudo-gradients
    for this round, `missing` the learners that it waits for. `enough_s` is when K learners were in,
    `quorum_s` when the quorum was complete.
    """

    number: int
    called_s: float
    deadline_s: float
    grace_s: float
    longest_grace_s: float
    tau: int = 1
    expected: dict[str, int] = field(default_factory=dict)
    arrived: dict[str, PseudoGradient] = field(default_factory=dict)
    missing: dict[str, int] = field(default_factory=dict)
    expected_tokens: int = 0
    arrived_tokens: int = 0
    needed: int = 1
    enough_s: float = NEVER
    quorum_s: float = NEVER
    called_steps: dict[str, int] = field(default_factory=dict)
    """The step at which each learner was called."""

    def is_early(self, members: Mapping[str, Member]) -> bool:
        """Whether a learner that is missing hasn't had its turn yet. It cuts after the
        steps that it was ahead, and may have to wait as long for a buffer.
        """
        return any(
            members[name].step <= step + 2 * members[name].said.steps_ahead
            for name, step in self.called_steps.items()
            if name in self.missing
        )

    def awaits(self, name: str) -> bool:
        """Whether this learner was called, and its pseudo-gradient hasn't arrived."""
        return name in self.expected and name not in self.arrived

    def arrive(self, name: str, pseudo_gradient: PseudoGradient) -> None:
        """A pseudo-gradient for this round has arrived."""
        assert self.awaits(name), "nobody arrives uncalled, or twice"
        self.arrived[name] = pseudo_gradient
        # Count what was expected, not what the pseudo-gradient has. It may carry the
        # work of several rounds, and would then complete the quorum alone.
        self.arrived_tokens += self.expected[name]
        if name in self.missing:
            del self.missing[name]
        else:  # the round wasn't waiting for it, so its tokens weren't among the expected ones
            self.expected_tokens += self.expected[name]

    def wait_for(self, names: Container[str]) -> None:
        """Wait for these learners, if they were called and haven't answered."""
        self.missing = {
            name: tokens
            for name, tokens in self.expected.items()
            if name in names and name not in self.arrived
        }
        self.arrived_tokens = total(self.expected[name] for name in self.arrived)
        self.expected_tokens = self.arrived_tokens + total(self.missing.values())

    def update_quorum(self, needed: int, min_share: float, now_s: float) -> None:
        """Note when enough learners were in, and when the quorum was complete."""
        self.needed = needed
        are_enough = len(self.arrived) >= needed
        is_quorum = are_enough and self.arrived_tokens >= min_share * self.expected_tokens
        self.enough_s = min(self.enough_s, now_s) if are_enough else NEVER
        self.quorum_s = min(self.quorum_s, now_s) if is_quorum else NEVER

    def over_s(self) -> float:
        """When the round will close if nothing changes; 0 means immediately."""
        if self.enough_s == NEVER:
            return self.deadline_s
        if not self.missing:
            return 0.0
        if self.quorum_s < NEVER:
            return min(self.quorum_s + self.grace_s, self.deadline_s)
        return min(self.enough_s + self.longest_grace_s, self.deadline_s)

    def why(self, now_s: float) -> Reason:
        """What the round is waiting for, or why it is closing."""
        num_arrived, is_over = len(self.arrived), now_s >= self.over_s()
        if self.enough_s == NEVER:
            text = f"{num_arrived} of {self.needed} required sites have sent their work"
            if is_over:
                return Reason(ABANDONED, f"a round ended without a merge: {text}")
            return Reason("below_quorum", text)
        if not self.missing:
            return Reason("all_in", f"all {num_arrived} sites have sent their work")
        sent = f"{num_arrived} of {len(self.expected)} sites have sent their work"
        if is_over:
            code = THIN if self.quorum_s == NEVER else "grace_over"
            return Reason(code, f"{sent}, and the others ran out of time")
        if self.quorum_s == NEVER:
            return Reason("share", f"{sent}, with less than half of the tokens")
        return Reason("grace", sent)
