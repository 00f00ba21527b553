"""Runs the syncer's rounds: asks for pseudo-gradients, has them merged, and publishes the result.

The model is split into fragments. To *call* a fragment is to ask the live learners for their
pseudo-gradients of it: the changes that their training has made. Each fragment goes through these
stages, independently of the others:

    at rest          until the fragment is due, and is called               `call_due`
    a round is open  until enough learners have answered, or time runs out  `_close_if_over`
    merging          until the new version is on disk, and is published     `merged`

No tensors are handled here. A closed round becomes a `Merge` effect (`merge_order.py`), which the
syncer's driver carries out and answers with a `Merged` event.

**A late pseudo-gradient isn't lost.** An example: a, b and c are called for round 12. The round
closes without c, so version 5 has the work of a and b. A moment later, c's pseudo-gradient 30
arrives. It is kept as a *fallback*, and then

    round 13 closes with nothing new from c   number 30 is merged with the others' pseudo-gradients
    or c sends number 31 for round 13         31 includes all the work of 30, so 30 is dropped

**Whether a pseudo-gradient may be merged** (`admission.py`) is checked when the learner announces
it (to avoid a wasted upload), when it arrives, and for a fallback again before the merge. New
versions can change the answer in between.

**At the end of a run** each fragment collects all remaining work (`ending.py`). After that it is
`final`, and no longer changes.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.arithmetic import smooth
from atoll.core.backoff import next_pause_s
from atoll.core.bounded import capped_sum
from atoll.core.events import NEVER
from atoll.core.ids import LastMerged, PseudoGradient
from atoll.core.messages import WANTED
from atoll.core.method import ending, guests, timing, unmerged
from atoll.core.method.admission import refusal
from atoll.core.method.interface import Workload
from atoll.core.method.journal import Journal
from atoll.core.method.merge_order import merge_order
from atoll.core.method.news import fates_of
from atoll.core.method.quorum import ABANDONED, THIN, Round
from atoll.core.method.roster import Member
from atoll.core.method.state import RECENT_VERSIONS, Fragment, MethodState
from atoll.core.method.weights import usual_step, why_implausible
from atoll.core.reasons import LIFE_OVER, Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import FINISHING, LIVE, TRAINING
from atoll.core.troubles import OUTLIER, sentence
from atoll.core.wording import enumerated

CALLS_REMEMBERED = 8
"""How many call times to keep per fragment, so that even a pseudo-gradient that is several rounds
late shows how long its learner takes.
"""
INTERVALS_REMEMBERED = 3
"""How many of a fragment's recent sync intervals to keep. Weights use the longest of them, because
a pseudo-gradient may be a round late.
"""
MERGES_REMEMBERED = 3
"""How many merge durations to keep, for estimating how fast the syncer merges."""
SENDERS_LEFT = Reason("early", "the sites that sent it have left")
EXPIRED = Reason(THIN, "the round ran out of time, and only has late work")


def _is_waited_for(fragment: Fragment, member: Member) -> bool:
    """Whether a round waits for this learner: if it was merged recently, or has only just joined.

    Only a name that the run hasn't seen before counts as new. A site that was gone must first be
    merged once, as a fallback. Otherwise a site that keeps crashing and restarting would delay
    every round.
    """
    calls = [at_s for _, at_s in fragment.calls if at_s > member.came_s]
    is_new = len(calls) <= RECENT_VERSIONS
    return is_new or fragment.has_recent_work_of(member.name)


class Rounds:
    """Opens and closes the rounds of all fragments, and keeps track of what was merged."""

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

    @property
    def _now(self) -> float:
        return self.state.now_s

    def mark_changed(self, fragment: Fragment, names: Iterable[str]) -> None:
        """Stamp a fragment as changed, so that the learners' next messages include it (`news.py`).

        The learners in `names` get a message at the end of the current event.
        """
        fragment.changed = self.state.number
        self.out.notify(names)

    # ------------------------------------------------------------ due, and called

    def call_due(self) -> None:
        """Call every fragment that may be called now."""
        self.state.call_at_s = NEVER
        if self.state.phase != TRAINING:
            return
        blocked = [
            not fragment.at_rest or fragment.version < 0 for fragment in self.state.fragments
        ]
        while (index := self.state.schedule.pick(self._num_needed(), blocked)) is not None:
            call_at_s = timing.next_call_s(self.state, self.settings)
            if self._now < call_at_s:
                self.state.call_at_s = call_at_s
                return
            blocked[index] = True
            self._call(self.state.fragments[index])

    def _call(self, fragment: Fragment) -> None:
        """Open a round of this fragment, and notify the live learners."""
        state = self.state
        state.usual_step = usual_step(state.trusted_live())
        self._note_call(fragment)
        intervals = [*fragment.needed_intervals, state.interval.steps]
        fragment.needed_intervals = intervals[-INTERVALS_REMEMBERED:]
        fragment.round = round = timing.new_round(state, self.settings, fragment.round_number)
        for member in state.trusted_live():
            self._expect(round, fragment.number, member)
        self._recount(fragment)
        sync_interval = timing.interval_steps(self.settings, fragment, round.tau)
        state.schedule.called(fragment.number, sync_interval)
        self.mark_changed(fragment, state.roster.names(LIVE))  # their news has the call

    def _note_call(self, fragment: Fragment) -> None:
        """Give the fragment its next round number, and remember when that round began."""
        fragment.round_number += 1
        self.state.called_s = self._now
        fragment.calls = [*fragment.calls, (fragment.round_number, self._now)][-CALLS_REMEMBERED:]

    def _expect(self, round: Round, index: int, member: Member) -> None:
        """Add a learner to a round, and expect the tokens it has trained since the last call."""
        # Expect at least 1. Before the first reports every count is 0, and a single pseudo-gradient
        # would complete the quorum.
        round.expected[member.name] = max(1, member.tokens - member.called_tokens[index])
        round.called_steps[member.name] = member.step
        member.called_tokens[index] = member.tokens

    def _num_needed(self) -> int:
        """How many learners a merge needs: K, or only the live ones if the run may degrade."""
        if self.settings.on_quorum_loss == "degrade":
            return max(1, min(self.settings.quorum, self.state.schedule.num_counted))
        return self.settings.quorum

    # ------------------------------------------------------------ who is there

    def presence_changed(self, member: Member) -> None:
        """Update the schedule and the open rounds after a member's state has changed."""
        is_live = member.state == LIVE and member.name not in self.state.guests
        self.state.schedule.set_counts(member.name, is_live)
        if is_live and member.step > 0:
            self._add_to_open_rounds(member)
        self.recount(member)
        self.count_unmerged(member)

    def count_unmerged(self, member: Member) -> None:
        """Tell the workload how much of a learner's work is still expected to be merged."""
        amounts = unmerged.amounts(self.state, self.settings, self.run, member)
        self.workload.on_unmerged(member, amounts)

    def _add_to_open_rounds(self, member: Member) -> None:
        """Add a learner to the open rounds that began without it, and are short of learners."""
        for fragment in self.state.fragments:
            round = fragment.round
            if round and member.name not in round.expected and round.enough_s == NEVER:
                self._expect(round, fragment.number, member)
                self.mark_changed(fragment, [member.name])

    def drop_pseudo_gradients_of(self, name: str, code: str, sentence: str) -> None:
        """Drop a learner's waiting pseudo-gradients, because it was lost or replaced."""
        for fragment in self.state.fragments:
            pseudo_gradient = fragment.fallback.pop(name, None)
            if fragment.round is not None:
                pseudo_gradient = fragment.round.arrived.pop(name, pseudo_gradient)
                fragment.round.expected.pop(name, None)
            if pseudo_gradient is not None:
                self._drop(pseudo_gradient, Reason(code, sentence))

    def recount(self, changed: Member | None = None) -> None:
        """Update which learners the open rounds wait for, and whether they have a quorum.

        If only one member's state has changed, pass it as `changed`, which is faster.
        """
        for fragment in self.state.fragments:
            self._recount(fragment, changed)

    def _recount(self, fragment: Fragment, changed: Member | None = None) -> None:
        state, round = self.state, fragment.round
        if round is None:
            return

        def should_wait_for(member: Member) -> bool:
            if member.name in state.interval.too_slow:
                return False
            return member.state == LIVE and _is_waited_for(fragment, member)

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

    def check_pseudo_gradients(self, member: Member) -> None:
        """Check the pseudo-gradients listed in a learner's report. Tell the learner immediately
        which ones won't be merged, so that it stops sending them, and which ones to send again.
        """
        for fate in fates_of(self.state, self.settings, member):
            self.out.notify([member.name])
            if fate.code != WANTED:
                self.state.fragments[fate.fragment].refused = fate.sentence

    def arrived(self, pseudo_gradient: PseudoGradient, defect: str, member: Member) -> None:
        """Keep or drop an uploaded pseudo-gradient. `defect` says what is wrong with its bytes.

        It goes into the open round if it answers that round, and otherwise becomes a fallback. Only
        each learner's newest pseudo-gradient is kept, because it includes the earlier ones' work.
        """
        fragment, name = self.state.fragments[pseudo_gradient.fragment], member.name
        if fragment.has(pseudo_gradient.id):
            text = f"pseudo-gradient {pseudo_gradient.id} has already arrived"
            self.out.refuse(name, "duplicate", text)
            return
        self._measure_arrival(fragment, pseudo_gradient, member)
        round = fragment.round
        waiting = round.arrived if round and name in round.arrived else fragment.fallback
        previous = waiting.get(name)
        if reason := self._why_drop_upload(pseudo_gradient, defect, member, previous):
            self._drop(pseudo_gradient, reason)
            return
        if previous is not None:
            self._drop(previous, _replaced_by(pseudo_gradient))
        if round and pseudo_gradient.call == round.number and round.awaits(name):
            fragment.fallback.pop(name, None)
            round.arrive(name, pseudo_gradient)
            self._close_if_over(fragment)
        else:
            waiting[name] = pseudo_gradient

    def _why_drop_upload(
        self,
        pseudo_gradient: PseudoGradient,
        defect: str,
        member: Member,
        previous: PseudoGradient | None,
    ) -> Reason | None:
        """Why to drop a new upload, if at all. `previous` is the learner's waiting upload."""
        if reason := self._refusal(pseudo_gradient, self.state.fragments[pseudo_gradient.fragment]):
            return reason
        if reason := why_implausible(pseudo_gradient, member, self.state.usual_step, self._now):
            return reason
        if defect:
            return Reason(defect, f"the data in {pseudo_gradient.id} was rejected: {defect}")
        if previous is not None and previous.id.number > pseudo_gradient.id.number:
            return _replaced_by(previous)
        return None

    def _measure_arrival(
        self, fragment: Fragment, pseudo_gradient: PseudoGradient, member: Member
    ) -> None:
        """Measure how long this learner takes from call to arrival, which sets how long rounds
        wait.

        Late and refused pseudo-gradients are measured too. A call isn't measured if the learner
        hadn't trained yet, because it was still downloading the model.
        """
        index = fragment.number
        took_s = self._now - fragment.called_s(pseudo_gradient.call)
        is_first_answer = (
            pseudo_gradient.id.incarnation == member.incarnation
            and pseudo_gradient.call > member.answered[index]
        )
        if is_first_answer and took_s >= 0:
            member.answered[index] = pseudo_gradient.call
            if member.called_tokens[index] > 0:
                member.arrive_s = smooth(member.arrive_s, took_s)

    def _refusal(self, pseudo_gradient: PseudoGradient, fragment: Fragment) -> Reason | None:
        """Why this pseudo-gradient can't be merged now (`admission.py`); None if it can."""
        member = self.state.roster.members.get(pseudo_gradient.id.learner)
        if member is None:
            return Reason(LIFE_OVER, f"{pseudo_gradient.id.learner} is no longer in the run")
        return refusal(pseudo_gradient, fragment, member, self.settings)

    # ------------------------------------------------------------ closing rounds

    def close_and_call(self) -> None:
        """Close the rounds that are over, and call the fragments that are due."""
        for fragment in self.state.fragments:
            self._close_if_over(fragment)
        self.call_due()

    def _update_quorum(self, round: Round) -> None:
        needed = self._num_needed()
        if self.settings.on_quorum_loss == "degrade":  # some may have joined since the call
            needed = max(1, min(needed, len(round.expected)))
        round.update_quorum(needed, self.settings.min_token_share, self._now)

    def _close_if_over(self, fragment: Fragment) -> None:
        """Merge or abandon the fragment's open round, if it has nothing more to wait for."""
        round = fragment.round
        if round is None:
            return
        had_quorum = round.quorum_s < NEVER
        self._update_quorum(round)
        if not had_quorum and round.quorum_s < NEVER:
            waited_s = self._now - round.called_s
            self.state.quorum_wait_s = smooth(self.state.quorum_wait_s, waited_s)
        if self._now >= round.deadline_s and round.needs_more_steps(self.state.roster.members):
            round.deadline_s = self._now + self.settings.beat_s
        if self._now < round.over_s():
            return
        reason = round.why(self._now)
        if reason.code != ABANDONED:
            fragment.round = None
            self._close(fragment, round, reason)
        elif not self._merge_what_is_here(fragment, EXPIRED):
            self._abandon(fragment, round, reason)

    def _abandon(self, fragment: Fragment, round: Round, reason: Reason) -> None:
        """End a round without a merge. Its pseudo-gradients wait for the next round."""
        fragment.round = None
        fragment.fallback.update(round.arrived)
        self.state.tally.abandoned += 1
        missing = f"; missing: {enumerated(sorted(round.missing))}" if round.missing else ""
        self.out.note(reason.code, reason.sentence + missing)

    def _close(self, fragment: Fragment, round: Round, reason: Reason) -> None:
        """Order the merge of a round's pseudo-gradients and the fragment's fallbacks."""
        assert fragment.merge is None, "a round and a merge at once"
        self._drop_outdated(fragment)
        pseudo_gradients = round.arrived | fragment.fallback
        fragment.fallback, fragment.closed_s = {}, self._now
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
        if round.quorum_s < NEVER:
            tally.grace_s += round.grace_s
            tally.waited_s += self._now - round.quorum_s

    def merge_work_of(self, names: Iterable[str]) -> None:
        """Merge the work of these departed learners now, instead of waiting for a round to close.

        A fragment is skipped if it is already being merged, or has too few pseudo-gradients.
        """
        for fragment in self.state.fragments:
            if fragment.merge is None and any(fragment.pseudo_gradients_of(name) for name in names):
                self._merge_what_is_here(fragment, SENDERS_LEFT)

    def _merge_what_is_here(self, fragment: Fragment, reason: Reason) -> bool:
        """Merge the pseudo-gradients that have arrived. Returns False if there are too few."""
        self._drop_outdated(fragment)
        round = fragment.round
        if round is None:  # only fallbacks are here, so make up a round that ends at once
            round = Round(fragment.round_number, self._now, self._now, 0.0, 0.0)
        pseudo_gradients = round.arrived | fragment.fallback
        if len(pseudo_gradients.keys() - self.state.guests.keys()) < self._num_needed():
            return False
        fragment.round = None
        self._close(fragment, round, reason)
        return True

    # ------------------------------------------------------------ merged

    def merged(self, event: ev.Merged) -> None:
        """Publish a new version, now that the driver has saved it."""
        merge = self._ordered_merge(event)
        if merge is None:
            return
        fragment = self.state.fragments[merge.fragment]
        self.state.merge_s = smooth(self.state.merge_s, self._now - fragment.closed_s)
        self.state.merges_s = [*self.state.merges_s, event.took_s][-MERGES_REMEMBERED:]
        self.state.is_new_model = event.is_new_model
        fragment.merge, fragment.retry_pause_s, fragment.retry_at_s = None, 0.0, NEVER
        self._apply(merge, event.digest, is_recovered=False)
        self._count_outliers(merge, event.outliers)
        self.workload.on_cosines(merge, event.cosines, self.out)
        self._publish(fragment)
        self._drop_outdated(fragment)
        for term in merge.terms:
            member = self.state.roster.members.get(term.learner)
            if member is not None:
                self.count_unmerged(member)
        # Forget learners that are gone. Otherwise rented machines with new names would pile up.
        members = self.state.roster.members
        fragment.marks = {
            name: last_merged for name, last_merged in fragment.marks.items() if name in members
        }
        self.call_due()

    def _count_outliers(self, merge: fx.Merge, outliers: Container[str]) -> None:
        """Track whose work disagreed with the rest of a merge, and warn if it keeps doing so."""
        for term in merge.terms:
            member = self.state.roster.present(term.learner)
            if member is None:
                continue
            member.outliers = member.outliers + 1 if member.name in outliers else 0
            if member.outliers:
                member.step_tokens = 0.0  # cap its token claims again (`merge_order.py`)
            needs_help = member.outliers >= guests.OUTLIERS_IN_A_ROW
            member.warning = sentence(OUTLIER, [member.name]) if needs_help else ""

    def merge_failed(self, event: ev.MergeFailed) -> None:
        """Retry a failed merge later, or drop its pseudo-gradients if they can never be merged."""
        merge = self._ordered_merge(event)
        if merge is None:
            return
        fragment = self.state.fragments[merge.fragment]
        if not event.final:
            pause_s = next_pause_s(fragment.retry_pause_s, self.settings.retry_s)
            fragment.retry_pause_s, fragment.retry_at_s = pause_s, self._now + pause_s
            text = (
                f"merging fragment {fragment.number} failed, retrying in {pause_s:g} s: "
                f"{event.detail}"
            )
            self.out.note(event.code, text)
            return
        for term in merge.terms:
            pseudo_gradient = term.pseudo_gradient
            text = f"merging {pseudo_gradient.id} with others failed: {event.detail}"
            self._drop(pseudo_gradient, Reason(event.code, text))
        fragment.merge = None
        self.state.tally.abandoned += 1
        self.call_due()

    def _ordered_merge(self, event: ev.Merged | ev.MergeFailed) -> fx.Merge | None:
        """The merge that this event answers. If no such merge was ordered, refuse the event."""
        fragment = self.state.fragment(event.fragment)
        merge = fragment.merge if fragment else None
        if merge is None or merge.version != event.version:
            self.out.refuse("driver", "unasked", f"no merge of {event.fragment} was asked for")
            return None
        return merge

    def _apply(self, merge: fx.Merge, digest: str, is_recovered: bool) -> None:
        """Update the state with a saved merge, whether it is new or replayed from the log."""
        fragment, tally = self.state.fragments[merge.fragment], self.state.tally
        assert merge.version == fragment.version + 1, "versions rise by one"
        fragment.version, fragment.digest = merge.version, digest
        fragment.merged_tokens, fragment.spent = merge.merged_tokens, merge.spent
        fragment.refused, fragment.leads = "", dict(merge.leads)
        spent_before = self.state.spent
        fragments, over_fragments = self.state.fragments, self.run.over_fragments
        self.state.merged = over_fragments([other.merged_tokens for other in fragments])
        self.state.spent = over_fragments([other.spent for other in fragments])
        self.workload.on_version(merge, spent_before, is_recovered)
        for term in merge.terms:
            self._note_merged(fragment, term.pseudo_gradient)
        if merge.terms:
            tally.merges += 1
            tally.solo += int(len(merge.terms) == 1)
            tally.learners_merged += len(merge.terms)

    def _note_merged(self, fragment: Fragment, pseudo_gradient: PseudoGradient) -> None:
        """Record that the fragment's newest version contains this pseudo-gradient."""
        id, index = pseudo_gradient.id, fragment.number
        fragment.marks[id.learner] = LastMerged(id.incarnation, id.number, fragment.version)
        if self.state.joined_as_trusted(id.learner):
            # Reset the timer even while merging is paused, because a pause has its own time limit.
            self.state.clocks[id.learner].unmerged_s = 0.0
        member = self.state.roster.members.get(id.learner)
        if member is None or member.incarnation != id.incarnation:
            return
        assert pseudo_gradient.end_token > member.through[index], "work is counted once"
        member.through[index] = pseudo_gradient.end_token
        member.through_steps[index] = pseudo_gradient.at_step
        member.merged_tokens = capped_sum(member.merged_tokens, pseudo_gradient.tokens)
        member.step_tokens = pseudo_gradient.tokens / pseudo_gradient.steps
        member.merged_s = self._now
        self.state.count_tokens(member, pseudo_gradient.end_token, pseudo_gradient.at_step)

    # ------------------------------------------------------------ published

    def initial_stored(self, event: ev.InitialStored) -> None:
        """Publish a fragment's initial weights (version 0), now that they are on disk."""
        state, fragment = self.state, self.state.fragment(event.fragment)
        if fragment is None:
            self.out.refuse("driver", "unasked", f"there is no fragment {event.fragment}")
            return
        if fragment.version < 0:
            fragment.version, fragment.digest = 0, event.digest
            self._publish(fragment)
        for clocks in state.clocks.values():
            clocks.unmerged_s = 0.0
        if state.initialise_at_s < NEVER:  # more time for the other fragments
            state.initialise_at_s = state.now_s + self.run.fragment_s

    def _publish(self, fragment: Fragment) -> None:
        fragment.published_s = self._now
        self.mark_changed(fragment, self.state.roster.members)  # their news has the version

    # ------------------------------------------------------------ dropped

    def _drop(self, pseudo_gradient: PseudoGradient, reason: Reason) -> None:
        """Have a pseudo-gradient's memory freed, and tell its learner that it won't be merged."""
        dropped, fragment = self.state.tally.dropped, self.state.fragments[pseudo_gradient.fragment]
        dropped[reason.code] = dropped.get(reason.code, 0) + 1
        if self._refusal(pseudo_gradient, fragment) is None:
            # Remember the drop, so that a second upload of this pseudo-gradient is refused.
            member = self.state.roster.members[pseudo_gradient.id.learner]
            member.dropped[fragment.number] = pseudo_gradient.id.number
            member.dropped_why[fragment.number] = reason
        if not fragment.has_merged(pseudo_gradient.id):
            fragment.refused = reason.sentence
        self.out.add(fx.Discard(pseudo_gradient.id, pseudo_gradient.fragment, reason))
        self.out.notify([pseudo_gradient.id.learner])

    def make_room(self) -> None:
        """Free memory by dropping the fallback with the fewest tokens, preferring a guest's.

        No work is lost, because the learner's next pseudo-gradient includes it. At the end of a run
        there is no next pseudo-gradient, so try to free memory by merging instead.
        """
        if self.state.phase == FINISHING:
            fullest = max(self.state.fragments, key=lambda fragment: len(fragment.fallback))
            is_merging = any(fragment.merge for fragment in self.state.fragments)
            if is_merging or self._merge_what_is_here(fullest, ending.LAST_WORK):
                return
        waiting = [each for fragment in self.state.fragments for each in fragment.fallback.values()]
        of_guests = [each for each in waiting if each.id.learner in self.state.guests]
        if waiting:
            pseudo_gradient = min(
                of_guests or waiting, key=lambda each: (each.tokens, each.id.learner)
            )
            del self.state.fragments[pseudo_gradient.fragment].fallback[pseudo_gradient.id.learner]
            text = f"no memory left for {pseudo_gradient.id}: give the syncer more memory"
            self._drop(pseudo_gradient, Reason("memory", text))

    def _drop_outdated(self, fragment: Fragment) -> None:
        """Drop fallbacks that can no longer be merged."""
        for name, pseudo_gradient in sorted(fragment.fallback.items()):
            why = self._refusal(pseudo_gradient, fragment)
            if why is not None:
                del fragment.fallback[name]
                self._drop(pseudo_gradient, why)

    # ------------------------------------------------------------ the last work

    def stop_rounds(self) -> None:
        """End all open rounds when the run is ending. Their pseudo-gradients become fallbacks."""
        for fragment in self.state.fragments:
            if fragment.round is not None:
                fragment.fallback.update(fragment.round.arrived)
                fragment.round = None
        self.state.call_at_s = NEVER

    def collect_last_work(self) -> None:
        """Call, merge and finalize fragments, after every event while the run is ending."""
        state = self.state
        while True:
            for fragment in state.fragments:
                is_open = fragment.in_last_round and not fragment.final and fragment.merge is None
                if is_open and not ending.awaited(state, self.settings, self.run, fragment):
                    self._merge_or_finalize(fragment)
            fragments = ending.next_to_call(state)
            if not fragments:
                return
            for fragment in fragments:
                self._note_call(fragment)
                fragment.in_last_round = True
                self.mark_changed(fragment, state.roster.members)

    def _merge_or_finalize(self, fragment: Fragment) -> None:
        """Merge a fragment's remaining work, or else mark it as final. No site is awaited any more.

        If only sites with too slow links have work left, it is dropped, because another merge would
        only delay the end.
        """
        is_worth_merging = any(
            name not in self.state.interval.too_slow for name in fragment.fallback
        )
        if is_worth_merging and self._merge_what_is_here(fragment, ending.LAST_WORK):
            return
        for _, pseudo_gradient in sorted(fragment.fallback.items()):
            self._drop(pseudo_gradient, Reason("closed", "the fragment has had its last merge"))
        fragment.fallback.clear()
        fragment.final = True

    # ------------------------------------------------------------ time, and restarts

    def next_deadline_s(self) -> float:
        """When `tick` has to be called next."""
        deadlines_s = [
            fragment.round.over_s() if fragment.round else fragment.retry_at_s
            for fragment in self.state.fragments
        ]
        return min(*deadlines_s, self.state.call_at_s)

    def tick(self) -> None:
        """Retry failed merges, and close rounds that have timed out."""
        for fragment in self.state.fragments:
            if fragment.retry_at_s <= self._now and fragment.merge is not None:
                fragment.retry_at_s = NEVER
                self.out.add(fragment.merge)
        self.close_and_call()

    def recovered(self, event: ev.MergeRecovered) -> None:
        """Apply a merge that was read back from the log, unless the snapshot already has it."""
        merge = event.merge
        fragment = self.state.fragments[merge.fragment]
        if merge.version <= fragment.version:
            return
        self._apply(merge, event.digest, is_recovered=True)
        if merge.is_rollback:
            self.state.rolled_back()
        if merge.version > 0:
            # The log doesn't say how many learners were live, so count the ones that were merged.
            self.state.tally.learners_live += len(merge.terms)
            # tau isn't in the log either, so the next call may come a little early (see `_call`).
            sync_interval = self.settings.interval_steps(merge.version - 1)
            self.state.schedule.note_call_order(merge.fragment, sync_interval)
        fragment.round_number = max(fragment.round_number, merge.round)

    def restarted(self) -> None:
        """Reschedule the calls after a syncer restart, and skip ahead in the round numbers.

        Learners may have seen rounds that began after the snapshot, and would ignore calls with
        lower numbers. So each start of the syncer gets its own range of about a million numbers.
        """
        self.state.schedule.restarted()
        for fragment in self.state.fragments:
            fragment.round_number = max(fragment.round_number, self.state.epoch << 20)


def _replaced_by(pseudo_gradient: PseudoGradient) -> Reason:
    return Reason("replaced", f"the newer pseudo-gradient {pseudo_gradient.id} has the same work")
