"""Consistency checks on the cores' state, which `World` runs after every simulated event.

Each `check_` function returns a description of every violation that it finds, or an empty list.
`common/observe/tape/` has further checks, in `checks.py` and `learner_checks.py`, which also apply
to recordings of real runs. `trained_samples.py` checks that a run skips no sample of its dataset.

The syncer merges each fragment of the model in *rounds*. It *calls* the fragment, which asks the
learners for their pseudo-gradients, collects those, and then orders a merge. A pseudo-gradient that
misses its round waits in the fragment's `fallback` for the next round.
"""

from __future__ import annotations

from atoll.core.learner.state import LEAVING, OVER, LearnerState
from atoll.core.method.fragment import Fragment
from atoll.core.states import BUSY, LIVE
from atoll.core.syncer.state import SyncerState


class Violation(AssertionError):
    """An invariant doesn't hold, which means that there is a bug in a core."""


def require(node_name: str, wrong: list[str]) -> None:
    """Raise Violation if the list `wrong`, the result of a `check_` function, isn't empty."""
    if wrong:
        raise Violation(f"{node_name}: " + "; ".join(wrong))


def check_syncer(state: SyncerState) -> list[str]:
    """Check that the syncer's rounds, merges, pseudo-gradients and cached counts are consistent.

    That no work is merged twice is checked in `common/observe/tape/checks.py`.
    """
    wrong: list[str] = []
    for fragment in state.fragments:
        wrong += _check_version(fragment)
        wrong += _check_late_pseudo_gradients(fragment, state)
        wrong += _check_round(fragment)
    wrong += _check_cached_counts(state)
    for name, member in state.roster.members.items():
        if member.state in (LIVE, BUSY) and not member.connected:
            wrong.append(f"{name} is {member.state} without a connection")
    return wrong


def _check_version(fragment: Fragment) -> list[str]:
    """Check that versions are made one at a time and in order."""
    wrong: list[str] = []
    number = fragment.number
    if fragment.round is not None and fragment.merge is not None:
        wrong.append(f"fragment {number} has a round and a merge at once")
    if fragment.merge is not None and fragment.merge.version != fragment.version + 1:
        wrong.append(f"fragment {number} would jump to version {fragment.merge.version}")
    if fragment.version < 0 and not fragment.at_rest:
        wrong.append(f"fragment {number} has a round before version 0")
    for name, last_merged in fragment.last_merged.items():
        if last_merged.version > fragment.version:
            wrong.append(f"fragment {number} has a merge from the future: {name}")
    return wrong


def _check_late_pseudo_gradients(fragment: Fragment, state: SyncerState) -> list[str]:
    """Check that each late pseudo-gradient is filed under its learner, which is still a member."""
    wrong: list[str] = []
    number = fragment.number
    for name, pseudo_gradient in fragment.fallback.items():
        if name not in state.roster.members:
            wrong.append(
                f"fragment {number} keeps a pseudo-gradient of a learner that is gone: {name}"
            )
        if pseudo_gradient.id.learner != name:
            wrong.append(f"fragment {number} keeps {pseudo_gradient.id} under {name}")
    return wrong


def _check_round(fragment: Fragment) -> list[str]:
    """Check that the open round, if there is one, counts each learner's work once."""
    round = fragment.round
    if round is None:
        return []
    wrong: list[str] = []
    twice = fragment.fallback.keys() & round.arrived.keys()
    if twice:
        wrong.append(f"fragment {fragment.number} has two pseudo-gradients of {sorted(twice)}")
    # For a learner that has delivered, a round counts the tokens that it expected from the learner,
    # not those in the pseudo-gradient.
    tokens = sum(round.expected[name] for name in round.arrived)
    arrived_but_missing = round.missing.keys() & round.arrived.keys()
    if tokens != round.arrived_tokens or arrived_but_missing:
        wrong.append(f"the round of fragment {fragment.number} miscounts what arrived")
    return wrong


def _check_cached_counts(state: SyncerState) -> list[str]:
    """Recompute the counts that the schedule of calls updates incrementally.

    The schedule has a `track` for each learner: its step, and from which step on each fragment is
    due to be called. Only the tracks of live, trusted learners count.
    """
    wrong: list[str] = []
    schedule = state.schedule
    counted = [track for track in schedule.tracks.values() if track.is_trusted_live]
    for number in range(len(state.fragments)):
        due = sum(1 for track in counted if track.step >= track.due_at_step[number])
        if due != schedule.num_due[number]:
            wrong.append(f"fragment {number} is due for {due} learners, but the count is wrong")
    num_live = len(state.trusted_live())
    if num_live != schedule.num_trusted_live:
        wrong.append(
            f"{num_live} trusted learners are live, {schedule.num_trusted_live} are counted"
        )
    return wrong


def check_heard(syncer: SyncerState, learner: LearnerState) -> list[str]:
    """Check that a learner knows each fragment's state, or will get it in a later `News` message.

    Call this after the learner has handled a `News` message. These messages are numbered, and the
    syncer only sends a fragment whose `changed_in_news` number is above the last number that the
    learner has received. So if the syncer changes a fragment and forgets to raise
    `changed_in_news`, the learner never finds out (see `core/method/news.py`).
    """
    member = syncer.roster.current(learner.name, learner.incarnation)
    has_syncer_restarted = learner.epoch != syncer.epoch
    if member is None or has_syncer_restarted or learner.phase in (LEAVING, OVER):
        return []
    wrong: list[str] = []
    for fragment, known in zip(syncer.fragments, learner.holdings, strict=True):
        if fragment.changed_in_news > learner.news_number or fragment.version < 0:
            continue  # a later message will bring it, or there is nothing to tell yet
        if (known.latest, known.digest) != (fragment.version, fragment.digest):
            wrong.append(f"version {fragment.version} of fragment {fragment.number} is never told")
        round = fragment.round
        if round is not None and round.awaits(member.name) and known.last_call < round.number:
            wrong.append(f"the call of fragment {fragment.number} is never told")
    return wrong
