"""Handles a `LearnerReport`, which is by far the syncer's most frequent event.

A learner reports after every step, and at least every `beat_s`. A report from a process that hasn't
joined yet is a request to join, and goes to `join_requests.py`. The report of a *member*, a learner
that has joined, is first validated. Then its step and token counts are stored, which may open or
close rounds. Finally the syncer acts on what the learner asks for, such as more data.

Reports can arrive out of order. An outdated report shows that the learner is alive, and may
complete the token count of one that has stopped.

A *round* collects the learners' updates to one fragment of the model. A fragment is *due* after
enough steps, and the syncer then opens its round by *calling* for the updates. A member is *live*
while it trains, *busy* while it does something else, and *away* while it can't be reached. *News*
is the syncer's message to a learner, and the *workload* decides about data and learning rates.
"""

from __future__ import annotations

from atoll.core import messages as msg
from atoll.core.bounded import BEYOND_COUNT
from atoll.core.events import NEVER
from atoll.core.method import intervals, stalls
from atoll.core.method.departures import Departures
from atoll.core.method.join_requests import JoinRequests
from atoll.core.method.members import Members
from atoll.core.method.plausibility import BEYOND_TIME_S
from atoll.core.method.roster import Member
from atoll.core.method.rounds import Rounds
from atoll.core.method.stopping import SiteStopper
from atoll.core.states import LIVE

MOST_STEPS_AHEAD = 2
"""A learner that is told to stop finishes one more step, or two if it has several processes."""
MIN_STEP_S = 1e-9
"""No step is faster. Below this, the tokens per second of a few learners could overflow a float."""
MAX_PSEUDO_GRADIENTS = 16
"""The most pseudo-gradients per fragment that a report may list. A learner normally has one or two.
The limit exists because each is checked after every event that concerns the learner.
"""


class Reports:
    """Passes each part of a report to the rounds, the members or the workload."""

    def __init__(
        self,
        rounds: Rounds,
        members: Members,
        departures: Departures,
        stopper: SiteStopper,
        join_requests: JoinRequests,
    ):
        self.settings = rounds.settings
        self.run = rounds.run
        self.state = rounds.state
        self._out = rounds.out
        self._workload = rounds.workload
        self._rounds = rounds
        self._members = members
        self._departures = departures
        self._stopper = stopper
        self._join_requests = join_requests

    def handle(self, report: msg.LearnerReport) -> None:
        """Handle a report from any process, whether or not it has joined."""
        if defect := self._why_malformed(report):
            self._out.refuse(report.learner, "malformed", defect)
            return
        if self._join_requests.refuse_if_from_newer_copy(report):
            return
        member = self.state.roster.current(report.learner, report.incarnation)
        if member is None or member.process != report.process:
            self._join_requests.handle(report)
        else:
            self._from_member(member, report)

    def _from_member(self, member: Member, report: msg.LearnerReport) -> None:
        """Handle a report from a learner that has joined."""
        member.heard_s = self.state.now_s
        is_back = self._members.came_back(member)  # this also ends its absence
        if report.number > member.report.number:
            self._apply_report(member, report, is_back)
        else:
            self._note_outdated_report(member, report, is_back)

    def _apply_report(self, member: Member, report: msg.LearnerReport, is_back: bool) -> None:
        """Handle a member's newest report. `is_back` says whether the member had been away."""
        has_stepped = report.step > member.step and report.tokens >= member.tokens
        is_first_step = has_stepped and not member.step
        had_stopped = member.has_stopped
        member.report = report

        # Update the learner's counts first, or rounds would expect too few tokens from it.
        if has_stepped:
            self._count_steps(member)
        elif member.has_stopped:  # the tokens of its last step may be reported after that step
            self.state.update_trained_tokens(member, report.tokens, report.step)

        is_busy_changed = self._update_busy(member)
        has_new_state = is_busy_changed or is_back
        if has_new_state or is_first_step:
            self._rounds.presence_changed(member)
        self._advance_rounds(member, has_stepped, has_new_state)

        has_stopped_or_resumed = member.has_stopped != had_stopped
        if is_back or has_stopped_or_resumed or self._needs_news(member, has_stepped):
            self._out.notify([member.name])
        self._act_on_report(member, has_stepped)

    def _note_outdated_report(
        self, member: Member, report: msg.LearnerReport, is_back: bool
    ) -> None:
        """Handle a report that a newer one has overtaken. It can still end a member's absence."""
        if member.has_stopped:
            self.state.update_trained_tokens(member, report.tokens, report.step)
        if is_back:
            self._rounds.presence_changed(member)
        self._advance_rounds(member, has_stepped=False, has_new_state=is_back)
        if is_back or self._needs_news(member, has_stepped=False):
            self._out.notify([member.name])

    def _count_steps(self, member: Member) -> None:
        """Store the step and token counts from a learner's newest report."""
        report, num_steps = member.report, member.report.step - member.step
        self.state.update_trained_tokens(member, report.tokens, report.step)
        member.step = report.step
        member.step_s = report.step_s
        member.stepped_s = self.state.now_s
        self._workload.on_step(member, num_steps)

    def _advance_rounds(self, member: Member, has_stepped: bool, has_new_state: bool) -> None:
        """Update the progress and the timing, and open or close the rounds that this affects.

        `has_new_state` says whether the member has just become live or busy. An open round may then
        have nobody left to wait for.
        """
        state, workload = self.state, self._workload
        self._rounds.update_unmerged_work(member)  # its work that has yet to be merged
        is_due = False  # whether the new steps may have made a fragment due for its next round
        if has_stepped:
            is_due = state.schedule.report(member.name, member.step)
        workload.refresh_orders(self._out)  # adapts the sites' batch slices and learning rates
        # This adapts the length of the rounds to the links, so a delayed call may go out sooner.
        has_delayed_call = intervals.update(state, self.settings, self.run, workload, self._out)
        if has_new_state:
            self._rounds.close_and_call()
        elif is_due or has_delayed_call:
            self._rounds.call_due()

    def _needs_news(self, member: Member, has_stepped: bool) -> bool:
        """Whether to send the learner a message even though nothing has changed for it.

        That is needed if it hasn't acknowledged the last message, or if it has taken a step and
        needs the run's progress for its learning rate. It happens at most once per `beat_s`.
        """
        last_received = member.last_news_received(self.state.epoch)  # since the syncer's start
        is_unacknowledged = last_received < member.last_news_number
        is_beat_over = self.state.now_s >= member.last_news_s + self.settings.beat_s
        return (is_unacknowledged or has_stepped) and is_beat_over

    def _act_on_report(self, member: Member, has_stepped: bool) -> None:
        """Hand out data, answer announced uploads, and remove a learner that has to go.

        The checks for duplicate batches, for a stall and for leaving may each end its membership.
        """
        state, is_leaving = self.state, bool(member.report.leaving)
        self._workload.hand_out_data(member, self._out)
        self._rounds.intake.check_announced(member)
        self._stopper.check_batches(member)
        # A stall is a loop that still reports, but has added nothing to the model for too long.
        if state.joined_as_trusted(member.name) and not is_leaving:
            stalls.note_report(state, self.settings, self._workload, member, has_stepped)
            self._stopper.check_stall(member)
        if is_leaving and state.roster.present(member.name):
            self._departures.leave(member)

    def _why_malformed(self, report: msg.LearnerReport) -> str:
        """Describe the first impossible value in a report; empty if the report is valid.

        The `BEYOND_` limits are far above any real value, and `NEVER` is infinity. Written as
        `not 0 <= x < limit`, a check also rejects NaN.
        """
        if not 0 <= report.tokens < BEYOND_COUNT or report.step < 0:
            return f"{report.tokens} tokens in {report.step} steps"
        if not (0 <= report.step_s < BEYOND_TIME_S and 0 <= report.fetch_s < BEYOND_TIME_S):
            return f"{report.step_s} s for a step, {report.fetch_s} s to download a version"
        if 0 < report.step_s < MIN_STEP_S:
            return f"{report.step_s} s for a step"
        # `ahead` counts the ranges of samples (leases) that the learner wants in reserve.
        if not 0 <= report.step_age_s < NEVER or report.ahead < 0:
            return f"a step {report.step_age_s} s ago, {report.ahead} leases ahead"
        if len(report.origins) not in (0, len(self.state.fragments)):  # a step for each fragment
            return f"{len(report.origins)} origins"
        if not 0 <= report.steps_ahead <= MOST_STEPS_AHEAD:
            return f"{report.steps_ahead} steps ahead"
        pseudo_gradients = (*report.sending, *report.sent)
        if len(pseudo_gradients) > MAX_PSEUDO_GRADIENTS * len(self.state.fragments):
            return f"{len(pseudo_gradients)} pseudo-gradients under way"
        for pseudo_gradient in pseudo_gradients:
            if self.state.fragment(pseudo_gradient.fragment) is None:
                return f"there is no fragment {pseudo_gradient.fragment}"
            id = pseudo_gradient.id
            if (id.learner, id.incarnation) != (report.learner, report.incarnation):
                # Each time that a learner joins, it begins a new life, or incarnation.
                return f"{pseudo_gradient.id} is not a pseudo-gradient of this life"
        return ""

    def _update_busy(self, member: Member) -> bool:
        """Switch a learner between live and busy as its report says. Returns whether it changed."""
        report, roster = member.report, self.state.roster
        if report.busy:
            changed = roster.set_busy(member)
        else:  # it is also busy if its last step was too long ago
            changed = roster.note_step_age(
                member, self.state.now_s, report.step_age_s, self.settings
            )
        if changed and member.state == LIVE:
            self._out.note("steps_again", f"{member.name} is training again")
        elif changed:
            doing = f": {report.busy}" if report.busy else ""
            self._out.note("busy", f"{member.name} is busy{doing}")
        return changed
