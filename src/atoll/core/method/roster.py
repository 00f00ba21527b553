"""The syncer's list of learners (*members*), and whether each is live, busy, away or has left.

    live -> busy   it announced a pause, or took no step for `busy_after_steps` usual step times
    busy -> live   it is taking steps again
    live -> away   it is disconnected, or was silent for `silence_s`. The same goes for busy
    away -> live   any report
    any  -> left   it left on purpose. Its remaining work may still be merged

Rounds only call and wait for live learners. Busy and away learners remain members, and keep their
unmerged work. `members.py` adds learners, and `departures.py` removes them.

With hundreds of learners, timeouts have to be cheap. So a message only updates a timestamp. Each
learner has one current entry in a heap. When that entry comes due, the learner's real deadline is
checked, and a new entry is added if the deadline has moved.
"""

from __future__ import annotations

import heapq
from dataclasses import dataclass, field

from atoll.core.events import NEVER
from atoll.core.messages import LearnerReport
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings
from atoll.core.states import AWAY, BUSY, LEFT, LIVE


@dataclass(slots=True)
class Member:
    """What the syncer knows about one *life* of a learner, from when it joins until it leaves.

    A learner that rejoins gets a new `Member`, and counts its steps and tokens from 0. Lists are
    indexed by fragment. Snapshots store these fields by name.

    `step_s` and `call_to_arrival_s` are durations. The other fields that end in `_s` are points in
    time on the syncer's clock. To *call* a fragment is to ask the learners for pseudo-gradients.
    """

    name: str
    process: str
    """The ID of the process that has joined under this name."""
    incarnation: int
    """The number of this life. It is unique in the run."""
    merged_up_to_token: list[int]
    """For each fragment, the learner's token count up to which its work is merged."""
    tokens_at_last_call: list[int]
    """For each fragment, the learner's token count at the fragment's last call."""
    last_answered_round: list[int]
    """For each fragment, the number of the last round that the learner answered."""
    last_dropped_number: list[int]
    """For each fragment, the number of the newest valid pseudo-gradient that the syncer dropped."""
    report: LearnerReport
    """The learner's newest report."""
    dropped_why: dict[int, Reason] = field(default_factory=dict)
    """For each fragment, why the pseudo-gradient in `last_dropped_number` was dropped."""
    last_news_number: int = 0
    """The number of the last `News` message sent to the learner."""
    last_news_s: float = 0.0
    """When that message was sent."""
    state: str = AWAY
    """`LIVE`, `BUSY`, `AWAY` or `LEFT`."""
    connected: bool = False
    """Whether its connection is open. A silent member is away, but may still be connected."""
    step: int = 0
    """The steps that it has reported in this life."""
    tokens: int = 0
    """The tokens that it has reported in this life."""
    step_s: float = 0.0
    """How long one of its steps takes; 0 while that is unknown."""
    heard_s: float = 0.0
    """When the syncer last heard from it."""
    stepped_s: float = 0.0
    """When it last took a step, ended a pause or reconnected."""
    alive_s: float = 0.0
    """When its loop last showed activity other than a step, such as a forward pass."""
    next_check_s: float = NEVER
    """The time of its current entry in `Roster.heap`."""
    gone_since_s: float = 0.0
    """When it went away or left. It remains a member for up to `max_away_s` from then."""
    first_joined_s: float = 0.0
    """When the site first joined the run; 0 if it has been removed and has rejoined since."""
    merged_s: float = 0.0
    """When its work was last merged or when it last became live, whichever is later."""
    warning: str = ""
    """A warning about its work, to be shown at its site."""
    outliers_in_a_row: int = 0
    """How many of its latest pseudo-gradients in a row disagreed with the others' work."""
    was_away: bool = False
    """Whether it has been away in this life, so that a reconnect is worth logging."""
    life_began_s: float = -NEVER
    """When this life began, which limits how many steps it may claim. Minus infinity after a syncer
    restart, so that there is no limit."""
    step_tokens: float = 0.0
    """Tokens per step in its last merged pseudo-gradient; 0 before the first."""
    call_to_arrival_s: float = 0.0
    """Smoothed time from a call to the arrival of its pseudo-gradient; 0 while unknown."""
    tokens_in_all_merges: int = 0
    """The tokens of its merged pseudo-gradients, added up over all fragments."""
    merged_up_to_step: dict[int, int] = field(default_factory=dict)
    """For each fragment, the learner's step up to which its work is merged."""

    @property
    def has_stopped(self) -> bool:
        """Whether its loop has stopped training, and only sends the remaining work."""
        return self.report.steps_ahead == 0

    @property
    def own_steps(self) -> int:
        """The steps that its process has taken, including those of earlier lives."""
        return self.report.steps_before + self.step

    @property
    def tokens_per_s(self) -> float:
        """Its training speed. Only valid once it has reported a step and a step time."""
        return self.tokens / self.step / self.step_s

    def last_news_received(self, epoch: int) -> int:
        """The number of the last `News` that the learner received since the syncer's last start.

        `epoch` is the number of that start. With 0, the learner is sent everything.
        """
        return self.report.heard if self.report.epoch == epoch else 0


def new_member(name: str, process: str, incarnation: int, num_fragments: int) -> Member:
    """A member for a learner that has just joined. It is away until `Roster.connect`."""
    zeros = [0] * num_fragments
    return Member(
        name,
        process,
        incarnation,
        merged_up_to_token=[*zeros],
        tokens_at_last_call=[*zeros],
        last_answered_round=[*zeros],
        last_dropped_number=[*zeros],
        report=LearnerReport(name, process, layout="", number=0),  # until its first report
    )


@dataclass(slots=True)
class Roster:
    """The members by name, and their timeouts.

    The lookups differ in whom they include:

        `members`                 all, even those that have left but still have work waiting
        `present`, `everybody`    live, busy or away
        `current`                 the same, but only in a given life
        `is_anybody_here`         live or busy
        `live`                    live
    """

    members: dict[str, Member] = field(default_factory=dict)
    heap: list[tuple[float, str]] = field(default_factory=list)
    """When to check each member for a timeout, with its name. May contain outdated entries."""

    def present(self, name: str) -> Member | None:
        """The member under this name, unless it has left."""
        member = self.members.get(name)
        return member if member is not None and member.state != LEFT else None

    def current(self, name: str, incarnation: int) -> Member | None:
        """The member under this name, if it hasn't left and this is the number of its life."""
        member = self.present(name)
        return member if member is not None and member.incarnation == incarnation else None

    def everybody(self) -> list[Member]:
        """All members that haven't left, sorted by name."""
        return [member for _, member in sorted(self.members.items()) if member.state != LEFT]

    def connect(self, member: Member, now_s: float, settings: ProtocolSettings) -> None:
        """Mark a member as connected. It counts as live until it stops taking steps."""
        member.connected = True
        member.state = LIVE
        member.heard_s = now_s
        member.stepped_s = now_s
        member.merged_s = now_s
        self._schedule_check(member, settings)

    def disconnect(self, member: Member) -> None:
        """Mark a member as away because it lost its connection."""
        member.connected = False
        member.state = AWAY

    def set_busy(self, member: Member) -> bool:
        """Mark a live member as busy. Returns whether its state changed."""
        if member.state == LIVE:
            member.state = BUSY
            return True
        return False

    def note_step_age(
        self, member: Member, now_s: float, step_age_s: float, settings: ProtocolSettings
    ) -> bool:
        """Record how long ago a member's last step was. Returns whether it became busy or live.

        A learner resets that age when an announced pause ends, so it is live again right after an
        evaluation.
        """
        member.stepped_s = max(member.stepped_s, now_s - step_age_s)
        if step_age_s > _busy_after_s(member, settings):
            return self.set_busy(member)
        if member.state == LIVE:
            return False
        member.state = LIVE
        member.merged_s = now_s  # the time without a merge only counts while it is live
        return True

    def expire(self, now_s: float, settings: ProtocolSettings) -> list[Member]:
        """Mark silent members as away, and members without steps as busy. Returns both kinds."""
        changed: list[Member] = []
        while self.heap and self.heap[0][0] <= now_s:
            at_s, name = heapq.heappop(self.heap)
            member = self.members.get(name)
            if member is None or member.next_check_s != at_s:
                continue  # there is a newer entry for this learner
            member.next_check_s = NEVER
            if member.state in (AWAY, LEFT):
                continue
            if now_s >= member.heard_s + settings.silence_s:
                member.state = AWAY
                changed.append(member)
                continue
            if member.state == LIVE and now_s >= member.stepped_s + _busy_after_s(member, settings):
                member.state = BUSY
                changed.append(member)
            # Usually it has reported since, so check again later.
            self._schedule_check(member, settings)
        return changed

    def next_deadline_s(self) -> float:
        """When to call `expire`. This may be earlier than necessary, which is harmless."""
        return self.heap[0][0] if self.heap else NEVER

    @property
    def is_anybody_here(self) -> bool:
        """Whether any member is live or busy."""
        return any(member.state in (LIVE, BUSY) for member in self.members.values())

    def live(self) -> list[Member]:
        """The live members, sorted by name."""
        return [self.members[name] for name in self.names(LIVE)]

    def names(self, state: str) -> tuple[str, ...]:
        """The names of the members in this state, sorted."""
        return tuple(sorted(name for name, member in self.members.items() if member.state == state))

    def _schedule_check(self, member: Member, settings: ProtocolSettings) -> None:
        """Add a heap entry for the earliest time at which the member could become busy or away."""
        due_s = member.heard_s + settings.silence_s
        if member.state == LIVE:
            due_s = min(due_s, member.stepped_s + _busy_after_s(member, settings))
        if due_s != member.next_check_s:
            member.next_check_s = due_s
            heapq.heappush(self.heap, (due_s, member.name))


def _busy_after_s(member: Member, settings: ProtocolSettings) -> float:
    """How long a member may go without a step before it counts as busy.

    There is no limit before its step time is known, or once it has stopped training.
    """
    is_stepping = member.step_s > 0 and not member.has_stopped
    return settings.busy_after_steps * member.step_s if is_stepping else NEVER
