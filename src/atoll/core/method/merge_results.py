"""Handles the results of merges: publishes each new version, or retries a merge that failed.

`rounds.py` orders a merge of one fragment of the model, and keeps the order in `Fragment.merge`.
The order's `terms` are the pseudo-gradients to merge, each with the learner that sent it.
The syncer's *driver*, which does the I/O and the arithmetic, answers with an event:

    `Merged`           the new version is on disk: publish it, which tells the learners
    `MergeFailed`      `Rounds.tick` orders it again after a pause, unless the failure is final

Two more events add a version:

    `InitialStored`    version 0, the initial weights, is on disk: publish it
    `MergeRecovered`   a restarted syncer has read an earlier merge from its log
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.arithmetic import smooth
from atoll.core.backoff import next_pause_s
from atoll.core.events import NEVER
from atoll.core.method import versions
from atoll.core.method.fragment import Fragment
from atoll.core.method.rounds import Rounds
from atoll.core.reasons import Reason

MERGES_REMEMBERED = 3
"""How many merge durations to keep, for estimating how fast the syncer merges."""


class MergeResults:
    """Applies the driver's events about new versions to the syncer's state."""

    def __init__(self, rounds: Rounds):
        self.settings = rounds.settings
        self.run = rounds.run
        self.state = rounds.state
        self.out = rounds.out
        """Collects what the core outputs: notes for people, refusals and messages."""
        self._workload = rounds.workload
        self._rounds = rounds

    def merged(self, event: ev.Merged) -> None:
        """Publish a new version, now that the driver has saved it."""
        merge = self._ordered_merge(event)
        if merge is None:
            return
        fragment = self.state.fragments[merge.fragment]
        self._record_durations(fragment, compute_s=event.took_s)
        self.state.is_new_model = event.is_new_model  # trained from scratch, not fine-tuned
        fragment.merge = None
        fragment.retry_pause_s, fragment.retry_at_s = 0.0, NEVER
        versions.apply_merge(
            self.state, self.run, self._workload, merge, event.digest, is_recovered=False
        )
        # The driver has also measured how well each pseudo-gradient agrees with the others.
        versions.count_outliers(self.state, merge, event.outliers)
        self._workload.on_cosines(merge, event.cosines, self.out)
        self._publish(fragment)

        # Update what depends on the fragment's version, and start the next rounds that are due.
        self._rounds.intake.drop_outdated(fragment)  # waiting work that can't be merged any more
        for term in merge.terms:
            member = self.state.roster.members.get(term.learner)
            if member is not None:
                self._rounds.update_unmerged_work(member)
        versions.forget_departed(self.state, fragment)
        self._rounds.call_due()

    def _record_durations(self, fragment: Fragment, compute_s: float) -> None:
        """Record how long a merge took: since its round closed, and in the driver."""
        state = self.state
        since_round_closed_s = state.now_s - fragment.closed_s
        state.merge_s = smooth(state.merge_s, since_round_closed_s)
        compute_times_s = [*state.recent_merge_compute_s, compute_s]
        state.recent_merge_compute_s = compute_times_s[-MERGES_REMEMBERED:]

    def merge_failed(self, event: ev.MergeFailed) -> None:
        """Retry a failed merge later, or drop its pseudo-gradients if they can never be merged."""
        merge = self._ordered_merge(event)
        if merge is None:
            return
        fragment = self.state.fragments[merge.fragment]
        if not event.final:
            pause_s = next_pause_s(fragment.retry_pause_s, self.settings.retry_s)
            fragment.retry_pause_s, fragment.retry_at_s = pause_s, self.state.now_s + pause_s
            text = (
                f"merging fragment {fragment.number} failed, retrying in {pause_s:g} s: "
                f"{event.detail}"
            )
            self.out.note(event.code, text)
            return
        for term in merge.terms:
            pseudo_gradient = term.pseudo_gradient
            text = f"merging {pseudo_gradient.id} with others failed: {event.detail}"
            self._rounds.intake.drop(pseudo_gradient, Reason(event.code, text))
        fragment.merge = None
        self.state.tally.abandoned += 1
        self._rounds.call_due()

    def _ordered_merge(self, event: ev.Merged | ev.MergeFailed) -> fx.Merge | None:
        """The merge that this event answers. If no such merge was ordered, refuse the event."""
        fragment = self.state.fragment(event.fragment)
        merge = fragment.merge if fragment else None
        if merge is None or merge.version != event.version:
            self.out.refuse("driver", "unasked", f"no merge of {event.fragment} was asked for")
            return None
        return merge

    def initial_stored(self, event: ev.InitialStored) -> None:
        """Publish a fragment's initial weights (version 0), now that they are on disk."""
        state, fragment = self.state, self.state.fragment(event.fragment)
        if fragment is None:
            self.out.refuse("driver", "unasked", f"there is no fragment {event.fragment}")
            return
        if fragment.version < 0:  # it has no version yet
            fragment.version, fragment.digest = 0, event.digest
            self._publish(fragment)
        # A site is stopped if it trains too long without being merged. Restart these timers,
        # because nothing can be merged without the initial weights.
        for clocks in state.clocks.values():
            clocks.unmerged_s = 0.0
        # `initialise_at_s` is the deadline of the site that sends them. Each fragment extends it.
        if state.initialise_at_s < NEVER:
            state.initialise_at_s = state.now_s + self.run.fragment_timeout_s

    def _publish(self, fragment: Fragment) -> None:
        """Have every learner told about the fragment's new version."""
        fragment.published_s = self.state.now_s
        self._rounds.mark_changed(fragment, names=self.state.roster.members)

    def recovered(self, event: ev.MergeRecovered) -> None:
        """Apply a merge that was read back from the log, unless the restored state has it."""
        merge = event.merge
        fragment = self.state.fragments[merge.fragment]
        if merge.version <= fragment.version:
            return
        versions.apply_merge(
            self.state, self.run, self._workload, merge, event.digest, is_recovered=True
        )
        if merge.is_rollback:  # `atoll rollback` has logged an older model as this version
            self.state.forget_all_members()  # they must rejoin, and download that model
        if merge.version > 0:  # version 0, the initial weights, comes from no round
            # The log doesn't say how many learners were live, so count the ones that were merged.
            self.state.tally.learners_live += len(merge.terms)
            # Move the fragment to the end of the order in which fragments get their rounds. The
            # log lacks tau (the steps that a round may take), so the next may come a little early.
            sync_interval = self.settings.interval_steps(merge.version - 1)
            self.state.schedule.note_call_order(merge.fragment, sync_interval)
        fragment.round_number = max(fragment.round_number, merge.round)
