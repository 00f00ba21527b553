"""The entry point to the workload: everything that the syncer knows about the user's job.

The syncer's core has two halves. The *method* runs rounds and merges, and knows nothing about
datasets, learning rates or the run's length. It asks a `Workload` about those, and tells it what
has happened. `JobWorkload` is that object. Nearly all of its methods only call the module that has
the rule, so this file also serves as an index. `method/interface.py` documents each method.

A *member* is a site that is currently in the run, and `report` is its latest report. Its *life*
lasts from joining until leaving, and `incarnation` is that life's number. Its *orders* say which
data to read, at which learning rate, and when to stop. A *lease* assigns it a range of samples.

`state.view` is the method's state, read-only. A function that gets `out` may write log records and
notify sites through it. Each record, whether new or replayed, comes back here through `apply`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence

from atoll.core.effects import Credit, Merge, MergeTerm
from atoll.core.events import NEVER
from atoll.core.messages import LearnerReport, RunProgress
from atoll.core.method.interface import (
    Command,
    Fields,
    FragmentView,
    MemberView,
    Recorder,
    Rejection,
    Weighed,
)
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import Ending, Stop
from atoll.core.workload import (
    absences,
    batch_check,
    commands,
    iid_watch,
    joining,
    learning_rate,
    loop_ends,
    loop_orders,
    loop_seats,
    loop_steps,
    merges,
    orders,
    progress,
    records,
    reserves,
    setbacks,
    share_weights,
    shares,
    verdict,
)
from atoll.core.workload.state import WorkloadState


class JobWorkload:
    """Implements `Workload`. The rules are in the modules that it calls."""

    def __init__(self, state: WorkloadState, settings: ProtocolSettings, run: RunSettings):
        self.state = state
        self.settings = settings
        self.run = run
        self._state_before_join: joining.Before | None = None
        """The state before the newest life began. `apply` notes it, so that `on_join`, which is
        called next, can tell the user what the new site has changed.
        """

    # ------------------------------------------------------------ may this site join?

    def is_listed(self, name: str) -> bool:
        """Whether `atoll up` has started this site in its latest launch."""
        return name in self.state.listed

    def why_no_length(self, report: LearnerReport) -> Reason | None:
        return joining.why_no_length(self.state, self.run, report)

    def admit(self, report: LearnerReport) -> Fields | Rejection | None:
        return joining.admit(self.state, self.settings, self.run, report)

    def check_batches(self, member: MemberView) -> Rejection | None:
        return batch_check.check(self.state, self.run, member)

    # ------------------------------------------------------------ what does it do next?

    def orders_for(self, member: MemberView) -> RunProgress:
        return orders.progress_for(self.state, self.settings, self.run, member)

    def warning_for(self, member: MemberView) -> str:
        return loop_orders.warning_for(self.state, self.run, member)

    def refresh_orders(self, out: Recorder) -> None:
        """Now and then, adapt the division of the work and the learning rate to the sites."""
        refreshed_at_s = self.state.scaled_s  # `learning_rate.update` sets it
        if self.state.view.now_s >= refreshed_at_s + learning_rate.EVERY_S:
            loop_seats.update(self.state, self.settings, self.run, out)
            learning_rate.update(self.state, self.settings, self.run, out)

    def hand_out_data(self, member: MemberView, out: Recorder) -> None:
        setbacks.check(self.state, self.settings, self.run, member, out)
        reserves.refill(self.state, self.settings, self.run, member, out)

    def finish_data(self, member: MemberView, count_unsaved: bool, out: Recorder) -> None:
        reserves.end_leases(self.state, member, count_unsaved, out)

    def free_data(self, member: MemberView) -> None:
        book, life = self.state.leases, member.incarnation
        for lease in book.reserve_of(life):  # the work on its other leases may yet be merged
            book.take_back(life, lease)

    # ------------------------------------------------------------ what does its work count?

    def weigh(self, fragment: FragmentView, terms: Sequence[MergeTerm]) -> Weighed | None:
        """Weigh a merge's terms by their datasets' shares. None if the run has no such shares."""
        if not shares.sites_with_shares(self.state, self.run):
            return None
        return share_weights.weigh(self.state, self.settings, self.run, fragment, terms)

    def credit(self, term: MergeTerm, num_tokens: int) -> Credit:
        return merges.credit(self.state, self.run, term, num_tokens)

    # ------------------------------------------------------------ what pace does the run need?

    def length(self) -> int:
        return self.state.length.total(self.run)

    def duration_s(self, training: Sequence[MemberView]) -> float:
        """How long the whole run takes at the speed of these sites; infinite if that is unknown."""
        if self.run.unit == "steps":
            work_per_s = math.fsum(
                self.state.step_work_of(member) / member.step_s for member in training
            )
        else:
            work_per_s = math.fsum(member.tokens_per_s for member in training)
        return self.length() / work_per_s if work_per_s and self.length() else math.inf

    def needs_every_site(self) -> bool:
        return shares.is_non_iid(self.state, self.run)

    def is_merging_paused(self) -> bool:
        return self.state.is_merging_paused

    def expects_a_site_back(self) -> bool:
        return absences.expects_a_site_back(self.state, self.run)

    # ------------------------------------------------------------ is the run over?

    def update_progress(self, out: Recorder) -> None:
        """Recompute how far the run is, and notify the sites if that changes who has to stop."""
        before = self.state.is_trained, self.state.resting
        progress.update(self.state, self.settings, self.run)
        if (self.state.is_trained, self.state.resting) != before:  # some site has to stop or go on
            out.notify(self.state.view.roster.members)

    def why_stop(self) -> Stop | None:
        return verdict.why_stop(self.state, self.settings, self.run)

    def judge(self, stop: Stop, may_retry: bool) -> Ending | None:
        return verdict.judge(self.state, self.settings, self.run, stop, may_retry)

    def next_deadline_s(self) -> float:
        return verdict.next_deadline_s(self.state, self.run)

    # ------------------------------------------------------------ what has happened

    def apply(self, kind: str, fields: Fields) -> None:
        if kind == "incarnation":  # the record of a new life
            self._state_before_join = joining.state_before(self.state, self.run, fields)
        records.apply(self.state, self.settings, kind, fields)

    def on_join(self, member: MemberView, out: Recorder) -> Mapping[str, str]:
        assert self._state_before_join is not None, "a life begins with a record"
        return joining.finish_join(
            self.state, self.settings, self.run, member, self._state_before_join, out
        )

    def on_step(self, member: MemberView, num_steps: int) -> None:
        """Note a trusted site's position, speed and loss, after it has taken `num_steps` more."""
        state, report = self.state, member.report
        site = state.sites.get(member.name)
        if site is None:  # an untrusted site
            return
        loop_steps.note_report(state, self.run, member)
        if report.step_s:
            step_work = progress.length_per_step(state, self.run, member)
            site.add_timed_steps(num_steps, step_work, report.step_s)
        if "loss" in report.metrics:
            site.losses.add(report.metrics["loss"])
            if shares.is_watching_for_non_iid(state, self.run):
                # A loss that stays above the other sites' is a sign of non-IID data.
                site.non_iid_signs.add_loss(report.metrics["loss"], state.lowest_loss)

    def on_unmerged(self, member: MemberView, amounts: Sequence[float]) -> None:
        progress.set_unmerged(self.state, self.run, member, amounts)

    def on_version(self, merge: Merge, merged_length_before: int, is_recovered: bool) -> None:
        merges.add_to_totals(self.state, self.run, merge, merged_length_before, is_recovered)

    def on_cosines(self, merge: Merge, cosines: Iterable[tuple[str, float]], out: Recorder) -> None:
        iid_watch.check_merge(self.state, self.settings, self.run, cosines, out)
        merges.update_pause(self.state, merge)

    def on_reconnect(self) -> None:
        """The first site is back after all were away, so end any pause in merging."""
        self.state.merging_paused_since_s = NEVER

    def on_departure(
        self, member: MemberView, has_left: bool, why: str, since_s: float, out: Recorder
    ) -> Fields:
        return absences.decide_departure(self.state, self.run, member, has_left, why, since_s, out)

    def on_loop_end(self, member: MemberView, num_unsent_steps: int, out: Recorder) -> None:
        loop_ends.record_loop_end(
            self.state, self.settings, self.run, member, num_unsent_steps, out
        )

    def on_forget(self, member: MemberView) -> None:
        self.state.forget(member)

    def on_command(self, command: Command, was_member: bool, out: Recorder) -> None:
        commands.record_command(self.state, self.settings, self.run, command, was_member, out)

    def on_restart(self) -> None:
        self.state.reset_after_restart()
