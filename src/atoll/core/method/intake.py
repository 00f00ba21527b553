"""Keeps or drops the pseudo-gradients that learners upload, until a merge takes them.

A pseudo-gradient is the change that a learner's training has made to one fragment of the model. In
each round, the syncer *calls* for those of one fragment (`rounds.py`). A pseudo-gradient includes
all of the learner's unmerged work, so only each learner's newest one is kept, and dropping one
normally loses nothing.

**A late pseudo-gradient isn't lost.** An example: a, b and c are called for round 12. The round
closes without c, so version 5 has the work of a and b. A moment later, c's pseudo-gradient 30
arrives. It is kept as a *fallback*, and then

    round 13 closes with nothing new from c   number 30 is merged with the others' pseudo-gradients
    or c sends number 31 for round 13         31 includes all the work of 30, so 30 is dropped

**Whether a pseudo-gradient may be merged** (`admission.py`) is checked when the learner announces
it (to avoid a wasted upload), when it arrives, and for a fallback again before the merge. New
versions can change the answer in between.

Nothing here does I/O. Effects are collected in `out`, and carried out later. `out.notify` has a
message sent to a learner, which includes the verdicts on its uploads (`news.py`).
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core.arithmetic import smooth
from atoll.core.ids import PseudoGradient
from atoll.core.messages import WANTED
from atoll.core.method.admission import refusal
from atoll.core.method.fragment import Fragment
from atoll.core.method.journal import Journal
from atoll.core.method.news import fates_of
from atoll.core.method.plausibility import why_implausible
from atoll.core.method.roster import Member
from atoll.core.method.state import MethodState
from atoll.core.reasons import LIFE_OVER, Reason
from atoll.core.settings import ProtocolSettings


class Intake:
    """Puts uploads into their fragment's open round or its fallbacks, and drops unusable ones."""

    def __init__(self, settings: ProtocolSettings, state: MethodState, out: Journal):
        self.settings = settings
        self.state = state
        self.out = out

    def check_announced(self, member: Member) -> None:
        """Check the pseudo-gradients listed in a learner's report. Tell the learner immediately
        which ones won't be merged, so that it stops sending them, and which ones to send again.
        """
        for verdict in fates_of(self.state, self.settings, member):
            self.out.notify([member.name])
            is_wanted_again = verdict.code == WANTED  # any other code is a refusal
            if not is_wanted_again:
                self.state.fragments[verdict.fragment].last_refusal = verdict.sentence

    def receive(self, pseudo_gradient: PseudoGradient, defect: str, member: Member) -> bool:
        """Keep or drop an upload. Returns whether it is a new answer to the fragment's open round.

        `defect` is a code for what is wrong with the upload's bytes, and is empty if they are fine.
        """
        fragment, name = self.state.fragments[pseudo_gradient.fragment], member.name
        if fragment.has(pseudo_gradient.id):
            text = f"pseudo-gradient {pseudo_gradient.id} has already arrived"
            self.out.refuse(name, "duplicate", text)
            return False
        self._measure_arrival(fragment, pseudo_gradient, member)

        previous = _waiting_upload(fragment, name)
        if reason := self._why_drop_upload(pseudo_gradient, defect, member, previous):
            self.drop(pseudo_gradient, reason)
            return False
        if previous is not None:
            self.drop(previous, _replaced_by(pseudo_gradient))

        round = fragment.round
        answered_round = pseudo_gradient.call
        if round and answered_round == round.number and round.awaits(name):
            fragment.fallback.pop(name, None)  # that was `previous`
            round.arrive(name, pseudo_gradient)
            return True
        if round and name in round.arrived:  # the learner has answered already: swap its answer
            round.arrived[name] = pseudo_gradient
        else:  # no open round has asked for it
            fragment.fallback[name] = pseudo_gradient
        return False

    def _why_drop_upload(
        self,
        pseudo_gradient: PseudoGradient,
        defect: str,
        member: Member,
        previous: PseudoGradient | None,
    ) -> Reason | None:
        """Why to drop a new upload, if at all. `previous` is the learner's waiting upload."""
        state, fragment = self.state, self.state.fragments[pseudo_gradient.fragment]
        if reason := self._why_unmergeable(pseudo_gradient, fragment):
            return reason
        if reason := why_implausible(pseudo_gradient, member, state.usual_step, state.now_s):
            return reason
        if defect:
            return Reason(defect, f"the data in {pseudo_gradient.id} was rejected: {defect}")
        if previous is not None and previous.id.number > pseudo_gradient.id.number:
            return _replaced_by(previous)
        return None

    def _measure_arrival(
        self, fragment: Fragment, pseudo_gradient: PseudoGradient, member: Member
    ) -> None:
        """Measure how long this learner takes from call to arrival, for the timing of rounds.

        Late and refused pseudo-gradients are measured too. A call isn't measured if the learner
        hadn't trained yet, because it was still downloading the model.
        """
        index, answered_round = fragment.number, pseudo_gradient.call
        took_s = self.state.now_s - fragment.called_s(answered_round)
        was_called = took_s >= 0  # `called_s` is infinity for a round that was never called
        # A learner gets a new `incarnation` number each time it joins.
        is_since_last_join = pseudo_gradient.id.incarnation == member.incarnation
        is_first_answer = answered_round > member.last_answered_round[index]
        if was_called and is_since_last_join and is_first_answer:
            member.last_answered_round[index] = answered_round
            if member.tokens_at_last_call[index] > 0:
                member.call_to_arrival_s = smooth(member.call_to_arrival_s, took_s)

    def _why_unmergeable(
        self, pseudo_gradient: PseudoGradient, fragment: Fragment
    ) -> Reason | None:
        """Why this pseudo-gradient can't be merged now (`admission.py`); None if it can."""
        member = self.state.roster.members.get(pseudo_gradient.id.learner)
        if member is None:
            return Reason(LIFE_OVER, f"{pseudo_gradient.id.learner} is no longer in the run")
        return refusal(pseudo_gradient, fragment, member, self.settings)

    # ------------------------------------------------------------ dropping

    def drop(self, pseudo_gradient: PseudoGradient, reason: Reason) -> None:
        """Have a pseudo-gradient's memory freed, and tell its learner that it won't be merged."""
        fragment = self.state.fragments[pseudo_gradient.fragment]
        num_dropped = self.state.tally.dropped
        num_dropped[reason.code] = num_dropped.get(reason.code, 0) + 1
        if self._why_unmergeable(pseudo_gradient, fragment) is None:
            # A second upload of it would be accepted. Remember the drop, so that it is refused.
            member = self.state.roster.members[pseudo_gradient.id.learner]
            member.last_dropped_number[fragment.number] = pseudo_gradient.id.number
            member.dropped_why[fragment.number] = reason
        if not fragment.has_merged(pseudo_gradient.id):  # dropping a copy of merged work is normal
            fragment.last_refusal = reason.sentence
        self.out.add(fx.Discard(pseudo_gradient.id, pseudo_gradient.fragment, reason))
        self.out.notify([pseudo_gradient.id.learner])

    def drop_outdated(self, fragment: Fragment) -> None:
        """Drop fallbacks that can no longer be merged."""
        for name, pseudo_gradient in sorted(fragment.fallback.items()):
            why = self._why_unmergeable(pseudo_gradient, fragment)
            if why is not None:
                del fragment.fallback[name]
                self.drop(pseudo_gradient, why)

    def drop_all_of(self, name: str, code: str, sentence: str) -> None:
        """Drop a learner's waiting pseudo-gradients, because it was lost or replaced."""
        for fragment in self.state.fragments:
            pseudo_gradient = _waiting_upload(fragment, name)
            fragment.fallback.pop(name, None)
            if fragment.round is not None:
                fragment.round.arrived.pop(name, None)
                fragment.round.expected.pop(name, None)
            if pseudo_gradient is not None:
                self.drop(pseudo_gradient, Reason(code, sentence))

    def drop_smallest_fallback(self) -> None:
        """Free memory by dropping the fallback with the fewest tokens. Those of guests (untrusted
        learners) go first.
        """
        waiting = [each for fragment in self.state.fragments for each in fragment.fallback.values()]
        if not waiting:
            return
        of_guests = [each for each in waiting if each.id.learner in self.state.guests]
        smallest = min(of_guests or waiting, key=lambda each: (each.tokens, each.id.learner))
        del self.state.fragments[smallest.fragment].fallback[smallest.id.learner]
        text = f"no memory left for {smallest.id}: give the syncer more memory"
        self.drop(smallest, Reason("memory", text))


def _waiting_upload(fragment: Fragment, name: str) -> PseudoGradient | None:
    """The learner's upload in the fragment's open round, or else its fallback, if it has one."""
    if fragment.round is not None and name in fragment.round.arrived:
        return fragment.round.arrived[name]
    return fragment.fallback.get(name)


def _replaced_by(pseudo_gradient: PseudoGradient) -> Reason:
    return Reason("replaced", f"the newer pseudo-gradient {pseudo_gradient.id} has the same work")
