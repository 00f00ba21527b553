"""Which learners there are, and the state of each.

    live -> busy   connected, but no step for `busy_after_steps` times its usual step time
    live -> away   disconnected, or silent for `silence_s`
    away -> live   any message
    any  -> left   it left on purpose. Its remaining work may still be merged

Rounds don't call or wait for busy or away learners, but those learners keep their place.

Receiving a message only updates a timestamp. Each learner has one current entry in a heap. When
that entry comes due, the learner's deadline is checked, and moved if necessary.
"""

from __future__ import annotations

import heapq
from dataclasses import dataclass, field

from atoll.core.events import NEVER
from atoll.core.messages import Standing
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings
from atoll.core.states import AWAY, BUSY, LEFT, LIVE


@dataclass(slots=True)
class Member:
    """One learner's current life: how it is doing, and how much of its work is merged.

    Lists are indexed by fragment. `through` is the token count up to which its work is merged,
    `called_tokens` its count at the last call, `answered` the last round that it answered,
    `dropped` the newest pseudo-gradient that was dropped although it was valid, and `dropped_why`
    the reason.
    """

    name: str
    process: str
    incarnation: int
    through: list[int]
    called_tokens: list[int]
    answered: list[int]
    dropped: list[int]
    said: Standing
    """Its newest report."""
    dropped_why: dict[int, Reason] = field(default_factory=dict)
    told: int = 0
    """The number of the last news sent to the learner. `told_s` is when it was sent."""
    told_s: float = 0.0
    state: str = AWAY
    connected: bool = False
    step: int = 0
    tokens: int = 0
    step_s: float = 0.0
    heard_s: float = 0.0
    stepped_s: float = 0.0
    alive_s: float = 0.0
    """When its loop last showed life in another way than by a step (`stalls.py`)."""
    due_s: float = NEVER
    since_s: float = 0.0
    """When it went away or left. Its place is kept for `max_away_s` from then."""
    came_s: float = 0.0
    """When the site first joined; 0 if it has dropped out since."""
    merged_s: float = 0.0
    """When its work was last merged or when it last became live, whichever is later."""
    warning: str = ""
    """What is wrong with its work, for the people at that site."""
    outliers: int = 0
    """How many of its latest pseudo-gradients in a row disagreed with the others' work."""
    was_away: bool = False
    began_s: float = -NEVER
    """When this life began; minus infinity after a syncer restart."""
    step_tokens: float = 0.0
    """Tokens per step in its last merged pseudo-gradient; 0 before the first."""
    arrive_s: float = 0.0
    """Smoothed time from a call to the arrival of its pseudo-gradient."""
    merged_tokens: int = 0
    """The tokens of its merged pseudo-gradients, added up over all fragments."""
    through_steps: dict[int, int] = field(default_factory=dict)
    """Like `through`, in steps."""

    @property
    def has_stopped(self) -> bool:
        """Whether its loop has stopped training, and only sends the remaining work."""
        return self.said.steps_ahead == 0

    @property
    def own_steps(self) -> int:
        """The steps of its process, over all its lives."""
        return self.said.steps_before + self.step

    @property
    def tokens_per_s(self) -> float:
        """How fast it trains. Only ask once it has reported a step and its time."""
        return self.tokens / self.step / self.step_s

    def heard(self, epoch: int) -> int:
        """The number of the last news the learner got from this syncer. 0 means send everything."""
        return self.said.heard if self.said.epoch == epoch else 0


def new_member(name: str, process: str, incarnation: int, num_fragments: int) -> Member:
    """A new life. It counts as away until it reports."""
    zeros = [0] * num_fragments
    return Member(
        name,
        process,
        incarnation,
        through=[*zeros],
        called_tokens=[*zeros],
        answered=[*zeros],
        dropped=[*zeros],
        said=Standing(name, process, "", 0),
    )


@dataclass(slots=True)
class Roster:
    """The members by name, and when to check each again."""

    members: dict[str, Member] = field(default_factory=dict)
    heap: list[tuple[float, str]] = field(default_factory=list)

    def present(self, name: str) -> Member | None:
        """The member under this name, unless it has left."""
        member = self.members.get(name)
        return member if member is not None and member.state != LEFT else None

    def current(self, name: str, incarnation: int) -> Member | None:
        """The member, if this is its current life."""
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
        self._watch(member, settings)

    def disconnect(self, member: Member) -> None:
        """Mark a member as away because it lost its connection."""
        member.connected = False
        member.state = AWAY

    def busy(self, member: Member) -> bool:
        """Mark a live member as busy. Returns whether its state changed."""
        if member.state == LIVE:
            member.state = BUSY
            return True
        return False

    def idle(
        self, member: Member, now_s: float, step_age_s: float, settings: ProtocolSettings
    ) -> bool:
        """Record the age of a member's last step. Returns whether it became busy, or live again.

        A learner resets that age when an announced pause ends, so it is live again right after an
        evaluation.
        """
        member.stepped_s = max(member.stepped_s, now_s - step_age_s)
        if step_age_s > _busy_after_s(member, settings):
            return self.busy(member)
        if member.state == LIVE:
            return False
        member.state = LIVE
        member.merged_s = now_s
        return True

    def expire(self, now_s: float, settings: ProtocolSettings) -> list[Member]:
        """The members whose state changes now, because they were silent or took no steps."""
        changed: list[Member] = []
        while self.heap and self.heap[0][0] <= now_s:
            at_s, name = heapq.heappop(self.heap)
            member = self.members.get(name)
            if member is None or member.due_s != at_s:
                continue  # there is a newer entry for this learner
            member.due_s = NEVER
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
            self._watch(member, settings)
        return changed

    def next_deadline_s(self) -> float:
        """When to check again. This may be earlier than necessary, which is harmless."""
        return self.heap[0][0] if self.heap else NEVER

    @property
    def is_anybody_here(self) -> bool:
        """Whether any member is live or busy."""
        return any(member.state in (LIVE, BUSY) for member in self.members.values())

    def live(self) -> list[Member]:
        """The live members, sorted by name."""
        return [self.members[name] for name in self.names(LIVE)]

    def names(self, state: str) -> tuple[str, ...]:
        """The members in this state, sorted."""
        return tuple(sorted(name for name, member in self.members.items() if member.state == state))

    def _watch(self, member: Member, settings: ProtocolSettings) -> None:
        due_s = member.heard_s + settings.silence_s
        if member.state == LIVE:
            due_s = min(due_s, member.stepped_s + _busy_after_s(member, settings))
        if due_s != member.due_s:
            member.due_s = due_s
            heapq.heappush(self.heap, (due_s, member.name))


def _busy_after_s(member: Member, settings: ProtocolSettings) -> float:
    is_stepping = member.step_s > 0 and not member.has_stopped
    return settings.busy_after_steps * member.step_s if is_stepping else NEVER
