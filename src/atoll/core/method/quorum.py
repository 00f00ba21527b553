"""One round of one fragment: which learners it waits for, and when it closes.

A round begins when the syncer *calls* a fragment of the model, asking the live learners for their
pseudo-gradients. When it closes, the pseudo-gradients that have arrived are merged. If it closes
early, slow learners are left out. If it closes late, the fast ones train for longer on an outdated
version.

    call         K have answered   quorum         the grace ends         deadline
    |------------|-----------------|--------------|----------------------|---> time
    `called_s`   `min_answers_s`   `quorum_s`     `quorum_s + grace_s`   `deadline_s`

**A round closes** (`closes_at_s`) as soon as one of these is true:

1. K learners (the fewest that a merge needs) have answered, and no other is waited for. Learners
   with no work in any recent version aren't waited for, or a learner that never sends anything
   would delay every round.
2. `grace_s` has passed since the *quorum* was reached: K learners that together have at least half
   of the expected tokens. K is 1 by default, so without the token requirement one fast learner
   would close every round alone.
3. K learners have answered, but with less than half of the tokens, and `longest_grace_s` has
   passed.
4. The deadline has passed. With the pseudo-gradients of K learners the round is merged. With fewer
   it is *abandoned*, and its pseudo-gradients wait for the next round. Without a deadline, a
   learner that hangs could block the fragment forever.

Late pseudo-gradients from earlier rounds are included in the merge, but can't close a round before
its deadline. If they could, the learners that are on time for this round would miss it.

`rounds.py` opens and closes rounds. It chooses the learners to `wait_for`, and postpones the
deadline while a learner `needs_more_steps`. `intake.py` keeps late pseudo-gradients out of
`arrived`, and `timing.py` sets the time limits. Guests (untrusted learners) never count here.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass, field

from atoll.core.arithmetic import total
from atoll.core.events import NEVER
from atoll.core.ids import PseudoGradient
from atoll.core.method.roster import Member
from atoll.core.reasons import Reason

MERGED_WITHOUT_QUORUM = "thin"
"""The reason code for a round that ran out of time before its quorum, but could be merged."""
ABANDONED = "abandoned"
"""The reason code for a round that ends without a merge."""


@dataclass(slots=True)
class Round:
    """An open round of one fragment. Dictionaries are keyed by the learner's name."""

    number: int
    called_s: float
    deadline_s: float
    """When the round stops waiting, however few have answered. Most rounds close much earlier."""
    grace_s: float
    """How long to wait for the remaining learners once the quorum is reached."""
    longest_grace_s: float
    """How long to wait for a quorum once K learners have answered."""
    steps_to_install: int = 1
    """The paper's tau: the steps to allow from the call until the new version is installed."""
    expected: dict[str, int] = field(default_factory=dict)
    """For each called learner, the tokens that it has trained since the previous call."""
    arrived: dict[str, PseudoGradient] = field(default_factory=dict)
    missing: dict[str, int] = field(default_factory=dict)
    """The entries of `expected` for the learners that the round still waits for."""
    expected_tokens: int = 0
    """The sum of `expected` over the learners that have answered or are missing."""
    arrived_tokens: int = 0
    """The sum of `expected` over the learners that have answered."""
    num_needed: int = 1
    """How many learners must answer: K, or fewer if the run may degrade."""
    min_answers_s: float = NEVER
    """When `num_needed` learners had answered; `NEVER` until then."""
    quorum_s: float = NEVER
    """When the learners that had answered also had enough of the tokens; `NEVER` until then."""
    called_steps: dict[str, int] = field(default_factory=dict)
    """The step at which each learner was called."""

    @property
    def has_min_answers(self) -> bool:
        """Whether as many learners have answered as a merge needs."""
        return self.min_answers_s < NEVER

    @property
    def has_quorum(self) -> bool:
        """Whether enough learners have answered, with enough of the expected tokens."""
        return self.quorum_s < NEVER

    def needs_more_steps(self, members: Mapping[str, Member]) -> bool:
        """Whether a missing learner hasn't yet taken enough steps to be able to answer.

        A learner only copies the fragment after the steps that it had already begun
        (`steps_ahead`), and may wait as many steps again for a free buffer.
        """
        return any(
            members[name].step <= step + 2 * members[name].report.steps_ahead
            for name, step in self.called_steps.items()
            if name in self.missing
        )

    def awaits(self, name: str) -> bool:
        """Whether this learner was called, and its pseudo-gradient hasn't arrived."""
        return name in self.expected and name not in self.arrived

    def arrive(self, name: str, pseudo_gradient: PseudoGradient) -> None:
        """Add a learner's pseudo-gradient for this round."""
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
        """Wait for exactly those of these learners that were called and haven't answered."""
        self.missing = {
            name: tokens
            for name, tokens in self.expected.items()
            if name in names and name not in self.arrived
        }
        self.arrived_tokens = total(self.expected[name] for name in self.arrived)
        self.expected_tokens = self.arrived_tokens + total(self.missing.values())

    def update_quorum(self, num_needed: int, min_share: float, now_s: float) -> None:
        """Update `min_answers_s`, and `quorum_s`, which also needs `min_share` of the tokens."""
        self.num_needed = num_needed
        has_min_answers = len(self.arrived) >= num_needed
        is_quorum = has_min_answers and self.arrived_tokens >= min_share * self.expected_tokens
        self.min_answers_s = min(self.min_answers_s, now_s) if has_min_answers else NEVER
        self.quorum_s = min(self.quorum_s, now_s) if is_quorum else NEVER

    def closes_at_s(self) -> float:
        """When the round will close if nothing changes; 0 means immediately."""
        if not self.has_min_answers:
            return self.deadline_s
        if not self.missing:
            return 0.0
        if self.has_quorum:
            return min(self.quorum_s + self.grace_s, self.deadline_s)
        return min(self.min_answers_s + self.longest_grace_s, self.deadline_s)

    def why(self, now_s: float) -> Reason:
        """What the round is waiting for, or why it is closing."""
        num_arrived, is_over = len(self.arrived), now_s >= self.closes_at_s()
        if not self.has_min_answers:
            text = f"{num_arrived} of {self.num_needed} required sites have sent their work"
            if is_over:
                return Reason(ABANDONED, f"a round ended without a merge: {text}")
            return Reason("below_quorum", text)
        if not self.missing:
            return Reason("all_in", f"all {num_arrived} sites have sent their work")
        sent = f"{num_arrived} of {len(self.expected)} sites have sent their work"
        if is_over:
            code = "grace_over" if self.has_quorum else MERGED_WITHOUT_QUORUM
            return Reason(code, f"{sent}, and the others ran out of time")
        if not self.has_quorum:
            return Reason("share", f"{sent}, with less than half of the tokens")
        return Reason("grace", sent)
