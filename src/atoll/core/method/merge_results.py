"""Handles the results of merges: publishes each new version, or retries a merge that failed.

`rounds.py` orders a merge of one fragment of the model, and keeps the order in `Fragment.merge`.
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
        self._workload = rounds.workload
        self._rounds = rounds

    def merged(self, event: ev.Merged) -> None:
        """Publish a new version, now that the driver has saved it."""
        merge = self._ordered_merge(event)
        if merge is None:
            return
        fragment = self.state.fragments[merge.fragment]
        self.state.merge_s = smooth(self.state.merge_s, self.state.now_s - fragment.closed_s)
        compute_times_s = [*self.state.recent_merge_compute_s, event.took_s]
        self.state.recent_merge_compute_s = compute_times_s[-MERGES_REMEMBERED:]
        self.state.is_new_model = event.is_new_model
        fragment.merge = None
        fragment.retry_pause_s, fragment.retry_at_s = 0.0, NEVER
        versions.apply_merge(
            self.state, self.run, self._workload, merge, event.digest, is_recovered=False
        )
        versions.count_outliers(self.state, merge, event.outliers)
        self._workload.on_cosines(merge, event.cosines, self.out)
        self._publish(fragment)
        self._rounds.intake.drop_outdated(fragment)
        for term in merge.terms:
            member = self.state.roster.members.get(term.learner)
            if member is not None:
                self._rounds.count_unmerged(member)
        versions.forget_departed(self.state, fragment)
        self._rounds.call_due()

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
        if fragment.version < 0:
            fragment.version, fragment.digest = 0, event.digest
            self._publish(fragment)
        for clocks in state.clocks.values():  # no site has stalled: nothing could be merged yet
            clocks.unmerged_s = 0.0
        if state.initialise_at_s < NEVER:  # the sender gets more time for the other fragments
            state.initialise_at_s = state.now_s + self.run.fragment_timeout_s

    def _publish(self, fragment: Fragment) -> None:
        fragment.published_s = self.state.now_s
        self._rounds.mark_changed(fragment, self.state.roster.members)  # their news has the version

    def recovered(self, event: ev.MergeRecovered) -> None:
        """Apply a merge that was read back from the log, unless the snapshot already has it."""
        merge = event.merge
        fragment = self.state.fragments[merge.fragment]
        if merge.version <= fragment.version:
            return
        versions.apply_merge(
            self.state, self.run, self._workload, merge, event.digest, is_recovered=True
        )
        if merge.is_rollback:
            self.state.forget_all_members()
        if merge.version > 0:
            # The log doesn't say how many learners were live, so count the ones that were merged.
            self.state.tally.learners_live += len(merge.terms)
            # tau isn't in the log either, so the next call may come a little early.
            sync_interval = self.settings.interval_steps(merge.version - 1)
            self.state.schedule.note_call_order(merge.fragment, sync_interval)
        fragment.round_number = max(fragment.round_number, merge.round)
