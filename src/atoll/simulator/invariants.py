"""Checks of a core's state that must hold after every event.

Each check returns a list of problems, as sentences. `common/observe/tape/checks.py` has one more,
`check_learner`. `TrainedItems` checks that a whole run trains every item of its data.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.core.learner.state import LEAVING, OVER, LearnerState
from atoll.core.method.state import Fragment
from atoll.core.states import BUSY, LIVE
from atoll.core.syncer.state import SyncerState
from atoll.core.workload.leases import LeaseBook


class Violation(AssertionError):
    """Something happened that must never happen."""


def require(party: str, wrong: list[str]) -> None:
    """Raise Violation if a check found problems."""
    if wrong:
        raise Violation(f"{party}: " + "; ".join(wrong))


def check_syncer(state: SyncerState) -> list[str]:
    """Rounds, merges and waiting pseudo-gradients fit together, and running counts are right.

    That no work is merged twice is checked in `common/observe/tape/checks.py`.
    """
    wrong: list[str] = []
    for fragment in state.fragments:
        wrong += _check_fragment(fragment, state)
        number, tracks = fragment.number, state.schedule.tracks.values()
        due = sum(track.counts and track.step >= track.thresholds[number] for track in tracks)
        if due != state.schedule.num_due[number]:
            wrong.append(f"fragment {number} is due for {due} learners, but the count is wrong")
    num_live, num_counted = len(state.trusted_live()), state.schedule.num_counted
    if num_live != num_counted:
        wrong.append(f"{num_live} trusted learners are live, {num_counted} are counted")
    for name, member in state.roster.members.items():
        if member.state in (LIVE, BUSY) and not member.connected:
            wrong.append(f"{name} is {member.state} without a connection")
    return wrong


def check_heard(syncer: SyncerState, learner: LearnerState) -> list[str]:
    """A learner has the current state of the run, or will get it with the next news.

    Call it after the learner has handled news. It finds changes that weren't marked as such: see
    `news.py`.
    """
    member, heard = syncer.roster.current(learner.name, learner.incarnation), learner.heard
    if member is None or learner.epoch != syncer.epoch or learner.phase in (LEAVING, OVER):
        return []
    wrong: list[str] = []
    for fragment, holding in zip(syncer.fragments, learner.holdings, strict=True):
        if fragment.changed > heard or fragment.version < 0:
            continue  # later news will bring it, or there is nothing to tell yet
        if (holding.latest, holding.digest) != (fragment.version, fragment.digest):
            wrong.append(f"version {fragment.version} of fragment {fragment.number} is never told")
        round = fragment.round
        if round is not None and round.awaits(member.name) and holding.last_call < round.number:
            wrong.append(f"the call of fragment {fragment.number} is never told")
    return wrong


def _check_fragment(fragment: Fragment, state: SyncerState) -> list[str]:
    wrong: list[str] = []
    number = fragment.number
    if fragment.round is not None and fragment.merge is not None:
        wrong.append(f"fragment {number} has a round and a merge at once")
    if fragment.merge is not None and fragment.merge.version != fragment.version + 1:
        wrong.append(f"fragment {number} would jump to version {fragment.merge.version}")
    if fragment.version < 0 and not fragment.at_rest:
        wrong.append(f"fragment {number} has a round before version 0")
    for name, pseudo_gradient in fragment.fallback.items():
        if name not in state.roster.members:
            wrong.append(
                f"fragment {number} keeps a pseudo-gradient of a learner that is gone: {name}"
            )
        if pseudo_gradient.id.learner != name:
            wrong.append(f"fragment {number} keeps {pseudo_gradient.id} under {name}")
    for name, mark in fragment.marks.items():
        if mark.version > fragment.version:
            wrong.append(f"fragment {number} has a mark from the future: {name}")
    round = fragment.round
    if round is not None:
        twice = fragment.fallback.keys() & round.arrived.keys()
        if twice:
            wrong.append(f"fragment {number} has two pseudo-gradients of {sorted(twice)}")
        tokens = 0
        for name in round.arrived:  # a round counts what it expected, not what has arrived
            tokens += round.expected[name]
        if tokens != round.arrived_tokens or round.missing.keys() & round.arrived.keys():
            wrong.append(f"the round of fragment {number} miscounts what arrived")
    return wrong


@dataclass(slots=True)
class TrainedItems:
    """For each place in the run's order, who trained it: learner, life, and its tokens by then."""

    items: dict[int, list[tuple[str, int, int]]] = field(default_factory=dict)

    def trained(self, learner: str, incarnation: int, tokens: int, places: list[int]) -> None:
        """Note that a step trained these items."""
        for place in places:
            self.items.setdefault(place, []).append((learner, incarnation, tokens))

    def lost_items(self, book: LeaseBook) -> list[int]:
        """The places that nobody has trained, and that nobody will get."""
        held = [lease.blocks for leases in book.by_life.values() for lease in leases]
        done = sorted({*range(book.num_dealt)}.difference(book.returned, *held))
        places = (at for block in done for at in book.places_of(range(block, block + 1)))
        return [at for at in places if at not in self.items]
