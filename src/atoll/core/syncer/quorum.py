"""A round of one fragment: which learners it waits for, and when it closes.

A round is open from the call of a fragment until its merge begins. If it closes early, slow
learners are left out. If it closes late, the fast ones train for longer on an outdated version.
So a round waits for a slow learner only if that learner's work outweighs the delay.

**It closes** as soon as one of these is true:

1. All live learners that were called have sent their cuts. Learners with no work in any recent
   version aren't waited for. Otherwise a learner that never sends anything would delay every round.
2. `grace_s` has passed since the quorum was reached. The quorum is K learners that together have at
   least half of the tokens expected from live learners. K is 1 by default, so without the token
   requirement one fast learner would close every round alone.
3. K learners are in, but with less than half of the tokens, and `longest_grace_s` has passed. Such
   a round is *thin*. The status counts these.
4. The deadline has passed, and every loop has had the steps that it needs to answer (`is_early`).
   With the cuts of K learners the round is merged. With fewer it is abandoned, and its cuts wait
   for the next one. Without a deadline, a learner that hangs could block the fragment forever.

Late cuts from earlier rounds are included in the merge, but can't close a round before its
deadline. If they could, the learners that are on time for this round would miss it.

**An example**: a, b and c take one step per second, H = 24, K = 1. The cuts of a and b usually take
2 s to arrive, c's takes 4 s, and each may take up to half a step more. Steps that a merged learner
takes while the round is open count as nothing here, and a late learner's steps count 0.4 each.

    close after 2.5 s, without c     2 x 21.5 + 0.4 x 24 = 52.6 steps
    close after 4.5 s, with c        3 x 19.5            = 58.5, so it waits for c

If c took 7 s, it would be 3 x 16.5 = 49.5, and the round would close without c. `worth_waiting_s`
finds the best moment. With `tau = "auto"`, tau is the fewest steps that leave time for that, the
merge and the download: 4.5 + 0.5 + 1 s gives 6. `grace_s` is 0.8 of what remains of these 6 s after
the usual times for quorum, merge and download: 0.8 x (6 - 2 - 1.5) = 2 s, enough for c.

On slow links, a round gets more time than this (`pacing.allowance_s`).

The syncer measures arrival times itself. It also caps the step times that learners report, so that
a learner claiming an hour per step can't hold up the others.
"""

from __future__ import annotations

import math
from collections.abc import Container, Mapping
from dataclasses import dataclass, field

from atoll.core.arithmetic import median, total
from atoll.core.events import NEVER
from atoll.core.ids import Cut
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings
from atoll.core.syncer.roster import Member

THIN = "thin"
ABANDONED = "abandoned"

LATE_SHARE = 0.4
"""Roughly the share of a learner's work that gets merged if its cuts always just miss their round.
The value isn't critical: 0.2 gives the same results in `benchmarks/unlike_islands.py`.
"""


@dataclass(slots=True)
class Round:
    """One call of one fragment, until it closes.

    `expected` has the tokens that each called learner should have, `arrived` the cuts for this
    round, `missing` the learners that it waits for. `enough_s` is when K learners were in,
    `quorum_s` when the quorum was complete.
    """

    number: int
    called_s: float
    deadline_s: float
    grace_s: float
    longest_grace_s: float
    tau: int = 1
    expected: dict[str, int] = field(default_factory=dict)
    arrived: dict[str, Cut] = field(default_factory=dict)
    missing: dict[str, int] = field(default_factory=dict)
    expected_tokens: int = 0
    arrived_tokens: int = 0
    needed: int = 1
    enough_s: float = NEVER
    quorum_s: float = NEVER
    called_steps: dict[str, int] = field(default_factory=dict)
    """The step at which each trusted learner was called."""

    def is_early(self, members: Mapping[str, Member]) -> bool:
        """Whether a trusted learner that is missing hasn't had its turn yet. It cuts after the
        steps that it was ahead, and may have to wait as long for a buffer.
        """
        return any(
            members[name].step <= step + 2 * (members[name].said.steps_ahead or 1)
            for name, step in self.called_steps.items()
            if name in self.missing
        )

    def awaits(self, name: str) -> bool:
        """Whether this learner was called, and its cut hasn't arrived."""
        return name in self.expected and name not in self.arrived

    def arrive(self, name: str, cut: Cut) -> None:
        """A cut for this round has arrived."""
        assert self.awaits(name), "nobody arrives uncalled, or twice"
        self.arrived[name] = cut
        # Count what was expected, not what the cut has. A cut may carry the work of several rounds,
        # and would then complete the quorum alone.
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

    def allow(self, more_s: float) -> None:
        """Wait this much longer for cuts that are missing."""
        self.deadline_s += more_s
        self.grace_s += more_s
        self.longest_grace_s += more_s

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


# ---------------------------------------------------------------- timing, from measurements


def pacing_step_s(settings: ProtocolSettings, live: list[Member]) -> float:
    """Step time of the K-th fastest learner, or 0 if unknown. H is counted in its steps."""
    paces = sorted(member.pace_s for member in live if member.pace_s > 0)
    return paces[min(settings.quorum, len(paces)) - 1] if paces else 0.0


def new_round(
    settings: ProtocolSettings,
    live: list[Member],
    number: int,
    now_s: float,
    *,
    to_quorum_s: float,
    merge_s: float,
    paced_steps: int,
) -> Round:
    """A round that begins now. `to_quorum_s` and `merge_s` are the usual durations."""
    step_s = pacing_step_s(settings, live)
    sync_s = merge_s + median([member.said.fetch_s for member in live])
    tau = settings.tau
    if tau == "auto":
        needed_s = worth_waiting_s(settings, live, paced_steps)
        limit_steps = settings.tau_limit_steps(paced_steps)
        known_step_s = step_s if needed_s else 0.0  # it is of no use until arrivals are measured
        tau = fewest_steps(known_step_s, needed_s + sync_s, limit_steps)
    # The first cuts may have to queue behind version 0, so they get a whole period.
    fastest_s = min((member.pace_s for member in live if member.pace_s), default=0.0)
    limit_s = max(settings.first_round_s, settings.H * fastest_s)
    if live and all(member.arrive_s > 0 for member in live):
        # This limit is for learners that hang; a round usually closes long before it. Each learner
        # is allowed twice its usual time, because links vary, plus one step, because a call may
        # just miss a boundary. The step time is only a claim, so it is capped.
        needs_s = [2 * member.arrive_s + min(member.pace_s, limit_s) for member in live]
        limit_s = max(settings.min_round_s, *needs_s)
    grace = grace_s(settings, tau, step_s, to_quorum_s + sync_s)
    longest = grace_s(settings, tau, step_s, 0.0)
    return Round(number, now_s, now_s + limit_s, grace, longest, tau=tau)


def worth_waiting_s(settings: ProtocolSettings, live: list[Member], paced_steps: int) -> float:
    """How long to wait after a call so that the most work is merged; 0 if nothing is measured.

    The example at the top of the file shows the trade-off.

    The rule is exact for the paper's recipe, which overwrites the steps during a round. Otherwise
    they are kept, but waiting still delays everybody's next version. Waiting for everybody instead
    changed the merged total by at most two percentage points.
    """
    period_s = max(settings.H, paced_steps) * pacing_step_s(settings, live)
    known = [member for member in live if member.arrive_s > 0 and member.pace_s > 0]
    # A cut has to wait for the current step to end. The average wait, half a step, is already in
    # `arrive_s`. Add another half step for the worst case.
    arrivals = sorted(
        (member.arrive_s + member.pace_s / 2, member.tokens_per_s) for member in known
    )
    late_rate, merged_rate = math.fsum(rate for _, rate in arrivals), 0.0
    most_merged, best_s = 0.0, 0.0
    for num_arrived, (at_s, rate) in enumerate(arrivals, 1):
        merged_rate, late_rate = merged_rate + rate, late_rate - rate
        merged = (period_s - at_s) * merged_rate + LATE_SHARE * period_s * late_rate
        if num_arrived <= settings.quorum or merged > most_merged:
            most_merged, best_s = merged, at_s
    return best_s


def grace_s(settings: ProtocolSettings, tau: int, step_s: float, spent_s: float) -> float:
    """gamma * (tau * step time - time spent on quorum, merge and download), at least zero.

    With `spent_s` = 0 this gives the longest grace period. After that, a round closes even with
    less than half of the tokens.
    """
    return max(0.0, settings.gamma * (tau * step_s - spent_s))


def fewest_steps(step_s: float, needed_s: float, limit_steps: int) -> int:
    """tau = "auto": the fewest steps that take at least `needed_s`."""
    if step_s <= 0:  # nothing is measured yet: allow a step for the cut, and one for the install
        return min(2, limit_steps)
    return max(1, math.ceil(min(limit_steps, needed_s / step_s)))
