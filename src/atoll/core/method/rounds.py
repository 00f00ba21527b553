"""Runs the syncer's rounds: asks for pseudo-gradients, waits for them, and has them merged.

The model is split into fragments. To *call* a fragment is to ask the live learners for their
pseudo-gradients of it: the changes that their training has made. A merge needs those of K trusted
learners (`guests` are the untrusted ones). Each fragment goes through these stages, independently
of the others:

    at rest          until the fragment is due, and is called               `call_due`
    a round is open  until enough learners have answered, or time runs out  `_close_if_over`
    merging          until the new version is on disk, and is published     `merge_results.py`

`quorum.py` has the rules for closing a round. In short: once K learners with half of the expected
tokens have answered (a *quorum*), the round waits a little longer for the others (the *grace*). If
fewer than K have sent work by its deadline, it is *abandoned*.

No tensors are handled here. A closed round becomes a `Merge` effect (`merge_order.py`), which the
syncer's driver carries out and answers with a `Merged` event.

A pseudo-gradient that misses its round is kept as a *fallback*, and joins the fragment's next
merge. `intake.py` decides which uploads to keep.

**At the end of a run** each fragment collects all remaining work (`last_rounds.py`).

A learner's messages from the syncer, its *news*, list the fragments that have changed. That is how
it hears of a call or a new version (`mark_changed`).

K is `settings.quorum`. With `on_quorum_loss = "degrade"`, K is capped at the live learners.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from atoll.core.arithmetic import smooth
from atoll.core.events import NEVER
from atoll.core.ids import PseudoGradient
from atoll.core.method import ending, timing, unmerged
from atoll.core.method.fragment import RECENT_VERSIONS, Fragment
from atoll.core.method.intake import Intake
from atoll.core.method.interface import Workload
from atoll.core.method.journal import Journal
from atoll.core.method.merge_order import merge_order
from atoll.core.method.plausibility import median_step
from atoll.core.method.quorum import ABANDONED, MERGED_WITHOUT_QUORUM, Round
from atoll.core.method.roster import Member
from atoll.core.method.state import MethodState
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import FINISHING, LIVE, TRAINING
from atoll.core.wording import enumerated

CALLS_REMEMBERED = 8
"""How many call times to keep per fragment, so that even a pseudo-gradient that is several rounds
late shows how long its learner takes.
"""
INTERVALS_REMEMBERED = 3
"""How many of a fragment's recent sync intervals to keep. Weights use the longest of them, because
a pseudo-gradient may be a round late.
"""
ROUNDS_PER_START = 2**20
"""How many round numbers are set aside for each start of the syncer (`MethodState.epoch`)."""
# Why a merge happens outside the usual rules: a code, and a sentence for people.
SENDERS_LEFT = Reason("early", "the sites that sent it have left")
EXPIRED = Reason(MERGED_WITHOUT_QUORUM, "the round ran out of time, and only has late work")


def _is_new_or_recently_merged(fragment: Fragment, member: Member) -> bool:
    """Whether a learner has only just joined, or was merged recently. Rounds wait for no others.

    Only a name that the run hasn't seen before counts as new. A site that was gone must first be
    merged once, as a fallback. Otherwise a site that keeps crashing and restarting would delay
    every round.
    """
    calls_since_joining = [at_s for _, at_s in fragment.calls if at_s > member.first_joined_s]
    is_new = len(calls_since_joining) <= RECENT_VERSIONS
    return is_new or fragment.has_recent_work_of(member.name)


class Rounds:
    """Opens and closes the rounds of all fragments, and orders their merges.

    `out` collects the effects and messages that result from the current event.
    """

    def __init__(
        self,
        settings: ProtocolSettings,
        run: RunSettings,
        state: MethodState,
        workload: Workload,
        out: Journal,
    ):
        self.settings = settings
        self.run = run
        self.state = state
        self.workload = workload
        self.out = out
        self.intake = Intake(settings, state, out)

    def mark_changed(self, fragment: Fragment, names: Iterable[str]) -> None:
        """Note that a fragment has changed, so that the learners' next messages include it.

        The learners in `names` get a message at the end of the current event.
        """
        fragment.changed_in_news = self.state.next_news_number
        self.out.notify(names)

    # ------------------------------------------------------------ due, and called

    def call_due(self) -> None:
        """Call every fragment that may be called now."""
        self.state.call_at_s = NEVER
        if self.state.phase != TRAINING:
            return
        # A fragment can't be called during a round or a merge, or before it has initial weights.
        blocked = [
            not fragment.at_rest or fragment.version < 0 for fragment in self.state.fragments
        ]
        # `pick` returns the most overdue fragment that is due for enough learners.
        while (index := self.state.schedule.pick(self._num_needed(), blocked)) is not None:
            call_at_s = timing.next_call_s(self.state, self.settings)
            if self.state.now_s < call_at_s:
                # It is too soon after the previous call, so `tick` tries again.
                self.state.call_at_s = call_at_s
                return
            blocked[index] = True
            self._call(self.state.fragments[index])

    def _call(self, fragment: Fragment) -> None:
        """Open a round of this fragment, and notify the live learners."""
        state = self.state
        # Learners' claims about their tokens and steps are checked against a typical step.
        state.usual_step = median_step(state.trusted_live())
        self.advance_round_number(fragment)
        # Remember how many steps the network links now need between two calls of a fragment.
        link_interval_steps = state.interval.steps
        intervals = [*fragment.recent_link_intervals, link_interval_steps]
        fragment.recent_link_intervals = intervals[-INTERVALS_REMEMBERED:]
        fragment.round = round = timing.new_round(state, self.settings, fragment.round_number)
        for member in state.trusted_live():
            self._expect(round, fragment.number, member)
        self._recount_round(fragment)
        steps_until_due = timing.steps_until_due(self.settings, fragment, round.steps_to_install)
        state.schedule.called(fragment.number, steps_until_due)
        self.mark_changed(fragment, state.roster.names(LIVE))  # their news has the call

    def advance_round_number(self, fragment: Fragment) -> None:
        """Give the fragment its next round number, and remember when that round began."""
        fragment.round_number += 1
        self.state.called_s = self.state.now_s
        calls = [*fragment.calls, (fragment.round_number, self.state.now_s)]
        fragment.calls = calls[-CALLS_REMEMBERED:]

    def _expect(self, round: Round, fragment_number: int, member: Member) -> None:
        """Add a learner to a round, and expect the tokens it has trained since the last call."""
        # Expect at least 1. Before the first reports every count is 0, and a single pseudo-gradient
        # would complete the quorum.
        tokens_since_last_call = member.tokens - member.tokens_at_last_call[fragment_number]
        round.expected[member.name] = max(1, tokens_since_last_call)
        round.called_steps[member.name] = member.step
        member.tokens_at_last_call[fragment_number] = member.tokens

    def _num_needed(self) -> int:
        """How many learners a merge needs: K, or only the live ones if the run may degrade."""
        if self.settings.on_quorum_loss == "degrade":
            return max(1, min(self.settings.quorum, self.state.schedule.num_trusted_live))
        return self.settings.quorum

    # ------------------------------------------------------------ who is there

    def presence_changed(self, member: Member) -> None:
        """Update the schedule and the open rounds after a member's state has changed."""
        is_trusted_live = member.state == LIVE and member.name not in self.state.guests
        # Only the steps of such learners make a fragment due.
        self.state.schedule.set_trusted_live(member.name, is_trusted_live)
        if is_trusted_live and member.step > 0:  # before its first step, it has no work to send
            self._add_to_open_rounds(member)
        self.recount(member)
        self.update_unmerged_work(member)

    def update_unmerged_work(self, member: Member) -> None:
        """Tell the workload how much of a learner's work is still expected to be merged."""
        amounts = unmerged.expected_by_fragment(self.state, self.settings, self.run, member)
        self.workload.on_unmerged(member, amounts)

    def _add_to_open_rounds(self, member: Member) -> None:
        """Add a learner to the open rounds that began without it, and are short of learners."""
        for fragment in self.state.fragments:
            round = fragment.round
            if round and member.name not in round.expected and not round.has_min_answers:
                self._expect(round, fragment.number, member)
                self.mark_changed(fragment, [member.name])

    def recount(self, changed: Member | None = None) -> None:
        """Update which learners the open rounds wait for, and whether they have a quorum.

        If only one member's state has changed, pass it as `changed`, which is faster.
        """
        for fragment in self.state.fragments:
            self._recount_round(fragment, changed)

    def _recount_round(self, fragment: Fragment, changed: Member | None = None) -> None:
        """`recount` for one fragment."""
        state, round = self.state, fragment.round
        if round is None:
            return

        def should_wait_for(member: Member) -> bool:
            if member.name in state.interval.too_slow:  # its link can't keep up with the rounds
                return False
            return member.state == LIVE and _is_new_or_recently_merged(fragment, member)

        if changed is not None:
            # Only update this learner. With 512 learners, checking all of them takes 5 ms instead
            # of 0.6. That delays reports, which makes more learners look busy, and each of those
            # causes another check.
            others = round.missing.keys() - {changed.name}
            round.wait_for({*others, changed.name} if should_wait_for(changed) else others)
        else:
            round.wait_for(
                {member.name for member in state.roster.live() if should_wait_for(member)}
            )
        self._update_quorum(round)

    # ------------------------------------------------------------ what arrives

    def arrived(self, pseudo_gradient: PseudoGradient, defect: str, member: Member) -> None:
        """Handle an upload, which may complete a round. `defect` is empty if its bytes are fine."""
        has_answered_round = self.intake.receive(pseudo_gradient, defect, member)
        if has_answered_round:
            self._close_if_over(self.state.fragments[pseudo_gradient.fragment])

    def make_room(self) -> None:
        """Free memory for uploads, normally by dropping a fallback.

        That loses no work, because the learner's next pseudo-gradient includes it. At the end of a
        run there is no next pseudo-gradient, so try to free memory by merging instead.
        """
        if self.state.phase == FINISHING:
            if any(fragment.merge for fragment in self.state.fragments):
                return  # memory is freed when that merge ends
            fullest = max(self.state.fragments, key=lambda fragment: len(fragment.fallback))
            if self.merge_what_is_here(fullest, ending.LAST_WORK):
                return
        self.intake.drop_smallest_fallback()

    # ------------------------------------------------------------ closing rounds

    def close_and_call(self) -> None:
        """Close the rounds that are over, and call the fragments that are due."""
        for fragment in self.state.fragments:
            self._close_if_over(fragment)
        self.call_due()

    def _update_quorum(self, round: Round) -> None:
        """Work out if the round has a *quorum*: enough learners, with enough of the tokens."""
        needed = self._num_needed()
        if self.settings.on_quorum_loss == "degrade":  # need no more learners than were called
            needed = max(1, min(needed, len(round.expected)))
        round.update_quorum(needed, self.settings.min_token_share, self.state.now_s)

    def _close_if_over(self, fragment: Fragment) -> None:
        """Merge or abandon the fragment's open round, if it has nothing more to wait for."""
        round = fragment.round
        if round is None:
            return
        had_quorum = round.has_quorum
        self._update_quorum(round)
        if round.has_quorum and not had_quorum:  # measure this, for the time limits of later rounds
            waited_s = self.state.now_s - round.called_s
            self.state.quorum_wait_s = smooth(self.state.quorum_wait_s, waited_s)
        is_past_deadline = self.state.now_s >= round.deadline_s
        if is_past_deadline and round.needs_more_steps(self.state.roster.members):
            # A learner with very slow steps hasn't had a chance to answer yet. Wait one heartbeat.
            round.deadline_s = self.state.now_s + self.settings.beat_s
        if self.state.now_s < round.closes_at_s():  # may be before the deadline: see `quorum.py`
            return
        reason = round.why(self.state.now_s)
        if reason.code != ABANDONED:
            fragment.round = None
            self._order_merge(fragment, round, reason)
            return
        # Too few learners have answered this round. With the fallbacks there may still be enough.
        if not self.merge_what_is_here(fragment, EXPIRED):
            self._abandon(fragment, round, reason)

    def _abandon(self, fragment: Fragment, round: Round, reason: Reason) -> None:
        """End a round without a merge. Its pseudo-gradients wait for the next round."""
        fragment.round = None
        fragment.fallback.update(round.arrived)
        self.state.tally.abandoned += 1
        missing = f"; missing: {enumerated(sorted(round.missing))}" if round.missing else ""
        self.out.note(reason.code, reason.sentence + missing)

    def _order_merge(self, fragment: Fragment, round: Round, reason: Reason) -> None:
        """Order the merge of a round's pseudo-gradients and the fragment's fallbacks."""
        assert fragment.merge is None, "a round and a merge at once"
        self.intake.drop_outdated(fragment)
        pseudo_gradients = round.arrived | fragment.fallback
        fragment.fallback = {}
        fragment.closed_s = self.state.now_s
        self._tally_round(round, pseudo_gradients)
        fragment.merge = merge_order(
            self.state,
            self.settings,
            self.workload,
            fragment,
            pseudo_gradients,
            round.number,
            reason,
        )
        self.out.add(fragment.merge)

    def _tally_round(self, round: Round, pseudo_gradients: dict[str, PseudoGradient]) -> None:
        """Update the statistics. No decision depends on them."""
        tally, members = self.state.tally, self.state.roster.members
        live = [name for name in round.expected if name in members and members[name].state == LIVE]
        tally.learners_live += len({*live, *pseudo_gradients})
        if round.has_quorum:
            tally.grace_s += round.grace_s
            tally.waited_s += self.state.now_s - round.quorum_s

    def merge_work_of(self, names: Collection[str]) -> None:
        """Merge the work of these departed learners now, instead of waiting for a round to close.

        A fragment is skipped if it is already being merged, or has too few pseudo-gradients.
        """
        for fragment in self.state.fragments:
            if fragment.merge is None and any(fragment.pseudo_gradients_of(name) for name in names):
                self.merge_what_is_here(fragment, SENDERS_LEFT)

    def merge_what_is_here(self, fragment: Fragment, reason: Reason) -> bool:
        """Merge the pseudo-gradients that have arrived. Returns False if there are too few."""
        self.intake.drop_outdated(fragment)
        round = fragment.round
        if round is None:  # only fallbacks are here, so make up a round that ends at once
            round = Round(
                fragment.round_number,
                called_s=self.state.now_s,
                deadline_s=self.state.now_s,
                grace_s=0.0,
                longest_grace_s=0.0,
            )
        pseudo_gradients = round.arrived | fragment.fallback
        trusted_senders = pseudo_gradients.keys() - self.state.guests.keys()
        if len(trusted_senders) < self._num_needed():
            return False
        fragment.round = None
        self._order_merge(fragment, round, reason)
        return True

    # ------------------------------------------------------------ time, and restarts

    def next_deadline_s(self) -> float:
        """When `tick` has to be called next."""
        deadlines_s = [
            fragment.round.closes_at_s() if fragment.round else fragment.retry_at_s
            for fragment in self.state.fragments
        ]
        return min(*deadlines_s, self.state.call_at_s)

    def tick(self) -> None:
        """Retry failed merges, and close rounds that have timed out."""
        for fragment in self.state.fragments:
            if fragment.retry_at_s <= self.state.now_s and fragment.merge is not None:
                fragment.retry_at_s = NEVER
                self.out.add(fragment.merge)
        self.close_and_call()

    def restarted(self) -> None:
        """Reschedule the calls after a syncer restart, and skip ahead in the round numbers.

        Learners may have seen rounds that began after the snapshot, and would ignore calls with
        lower numbers. So each start of the syncer gets its own range of about a million numbers.
        """
        self.state.schedule.restarted()
        for fragment in self.state.fragments:
            fragment.round_number = max(fragment.round_number, self.state.epoch * ROUNDS_PER_START)
