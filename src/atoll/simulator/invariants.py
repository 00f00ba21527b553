"""Consistency checks on the cores' state, which `World` runs after every simulated event.

Each `check_` function returns a description of every violation that it finds, or an empty list.
`common/observe/tape/checks.py` has further checks, such as `check_learner`, which also apply to
recordings of real runs. `TrainedSamples` checks that a whole run skips no sample of its dataset.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.core.learner.state import LEAVING, OVER, LearnerState
from atoll.core.method.state import Fragment
from atoll.core.states import BUSY, LIVE
from atoll.core.syncer.state import SyncerState
from atoll.core.workload.leases import LeaseBook


class Violation(AssertionError):
    """An invariant doesn't hold, which means that there is a bug in a core."""


def require(party: str, wrong: list[str]) -> None:
    """Raise Violation if the list `wrong` isn't empty. `party` is a learner's name or "syncer"."""
    if wrong:
        raise Violation(f"{party}: " + "; ".join(wrong))


def check_syncer(state: SyncerState) -> list[str]:
    """Check that the syncer's rounds, merges, pseudo-gradients and cached counts are consistent.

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
    """Check that a learner knows each fragment's state, or will get it in a later `News` message.

    Call this after the learner has handled a `News` message. It finds changes that the syncer
    forgot to stamp, and so would never send: see `core/method/news.py`.
    """
    member, heard = syncer.roster.current(learner.name, learner.incarnation), learner.news_number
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
    for name, last_merged in fragment.marks.items():
        if last_merged.version > fragment.version:
            wrong.append(f"fragment {number} has a merge from the future: {name}")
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
class TrainedSamples:
    """Records which samples of a leased dataset have been trained on, to find any that are skipped.

    A *lease* gives a site a block of samples. Samples are identified by their *place*, which is
    their position in the run's order of the dataset.
    """

    items: dict[int, list[tuple[str, int, int]]] = field(default_factory=dict)
    """For each place, who trained on it: the learner, its incarnation, and its token count then."""

    def trained(self, learner: str, incarnation: int, tokens: int, places: list[int]) -> None:
        """Record that a step has trained on the samples at these places."""
        for place in places:
            self.items.setdefault(place, []).append((learner, incarnation, tokens))

    def lost_samples(self, book: LeaseBook) -> list[int]:
        """The places that were never trained on, although their lease is used up."""
        held = [lease.blocks for leases in book.by_life.values() for lease in leases]
        done = sorted({*range(book.num_dealt)}.difference(book.returned, *held))
        places = (at for block in done for at in book.places_of(range(block, block + 1)))
        return [at for at in places if at not in self.items]
