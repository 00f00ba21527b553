"""Handles a learner's status report (`Standing`), which is by far the syncer's most frequent event.

A learner reports after every step, and at least every `beat_s`. A report from a process that hasn't
joined yet is a request to join, and goes to `members.py`. A member's report is first validated.
Then its step and token counts are stored, which may open or close rounds. Finally the syncer acts
on what the learner asks for, such as more data.

Reports can arrive out of order. An outdated report only shows that the learner is alive.
"""

from __future__ import annotations

from atoll.core import messages as msg
from atoll.core.bounded import BEYOND_COUNT
from atoll.core.events import NEVER
from atoll.core.method import intervals, stalls
from atoll.core.method.members import Members
from atoll.core.method.roster import Member
from atoll.core.method.rounds import Rounds
from atoll.core.method.weights import BEYOND_TIME_S, MAX_PSEUDO_GRADIENTS, MIN_STEP_S
from atoll.core.states import LIVE

MOST_STEPS_AHEAD = 2
"""A learner that is told to stop finishes one more step, or two if it has several processes."""


class Reports:
    """Passes each part of a report to the rounds, the members or the workload."""

    def __init__(self, rounds: Rounds, members: Members):
        self.settings = rounds.settings
        self.run = rounds.run
        self.state = rounds.state
        self._out = rounds.out
        self._workload = rounds.workload
        self._rounds = rounds
        self._members = members

    def handle(self, said: msg.Standing) -> None:
        """Handle a report from any process, whether or not it has joined."""
        if defect := self._why_malformed(said):
            self._out.refuse(said.learner, "malformed", defect)
            return
        if self._members.saw_newer_copy(said):
            return
        member = self.state.roster.current(said.learner, said.incarnation)
        if member is None or member.process != said.process:
            self._members.wants_to_join(said)
        else:
            self._from_member(member, said)

    def _from_member(self, member: Member, said: msg.Standing) -> None:
        """Handle a report from a learner that has joined."""
        member.heard_s = self.state.now_s
        is_back = self._members.came_back(member)
        is_newer = said.number > member.said.number
        has_stepped = is_newer and said.step > member.step and said.tokens >= member.tokens
        is_first_step, had_stopped = has_stepped and not member.step, member.has_stopped
        if is_newer:
            member.said = said

        # Update the learner's counts first, or rounds would expect too few tokens from it.
        if has_stepped:
            self._count_steps(member)
        elif member.has_stopped:
            self.state.count_tokens(member, said.tokens, said.step)
        has_new_state = (is_newer and self._update_busy(member)) or is_back
        if has_new_state or is_first_step:
            self._rounds.presence_changed(member)
        self._advance_rounds(member, has_stepped, has_new_state)

        has_stopped_or_resumed = member.has_stopped != had_stopped
        if is_back or has_stopped_or_resumed or self._needs_news(member, has_stepped):
            self._out.notify([member.name])
        if is_newer:
            self._act_on_report(member, has_stepped)

    def _count_steps(self, member: Member) -> None:
        """Store the step and token counts from a learner's newest report."""
        said, num_steps = member.said, member.said.step - member.step
        self.state.count_tokens(member, said.tokens, said.step)
        member.step, member.step_s, member.stepped_s = said.step, said.step_s, self.state.now_s
        self._workload.on_step(member, num_steps)

    def _advance_rounds(self, member: Member, has_stepped: bool, has_new_state: bool) -> None:
        """Update the progress and the timing, and close or call the rounds that this affects."""
        state, workload = self.state, self._workload
        self._rounds.count_unmerged(member)
        is_due = has_stepped and state.schedule.report(member.name, member.step)
        workload.refresh_orders(self._out)
        may_call_now = intervals.update(state, self.settings, self.run, workload, self._out)
        if has_new_state:
            self._rounds.close_and_call()
        elif is_due or may_call_now:
            self._rounds.call_due()

    def _needs_news(self, member: Member, has_stepped: bool) -> bool:
        """Whether to send the learner a message even though nothing has changed for it.

        That is needed if it hasn't acknowledged the last message, or if it has taken a step and
        needs the run's progress for its learning rate. It happens at most once per `beat_s`.
        """
        is_unacknowledged = member.heard(self.state.epoch) < member.told
        is_beat_over = self.state.now_s >= member.told_s + self.settings.beat_s
        return (is_unacknowledged or has_stepped) and is_beat_over

    def _act_on_report(self, member: Member, has_stepped: bool) -> None:
        """Hand out data, answer announced uploads, and remove the learner if it must or wants to
        go.

        Each of the last three checks may end the learner's membership.
        """
        state, is_leaving = self.state, bool(member.said.leaving)
        self._workload.hand_out_data(member, self._out)
        self._rounds.check_pseudo_gradients(member)
        self._members.check_batches(member)
        if state.joined_as_trusted(member.name) and not is_leaving:
            stalls.note_report(state, self.settings, self._workload, member, has_stepped)
            self._members.check_stall(member)
        if is_leaving and state.roster.present(member.name):
            self._members.leave(member)

    def _why_malformed(self, said: msg.Standing) -> str:
        """Describe the first impossible value in a report; empty if the report is valid."""
        if not 0 <= said.tokens < BEYOND_COUNT or said.step < 0:
            return f"{said.tokens} tokens in {said.step} steps"
        if not (0 <= said.step_s < BEYOND_TIME_S and 0 <= said.fetch_s < BEYOND_TIME_S):
            return f"{said.step_s} s for a step, {said.fetch_s} s to fetch a version"
        if 0 < said.step_s < MIN_STEP_S:
            return f"{said.step_s} s for a step"
        if not 0 <= said.step_age_s < NEVER or said.ahead < 0:
            return f"a step {said.step_age_s} s ago, {said.ahead} leases ahead"
        if len(said.origins) not in (0, len(self.state.fragments)):
            return f"{len(said.origins)} origins"
        if not 0 <= said.steps_ahead <= MOST_STEPS_AHEAD:
            return f"{said.steps_ahead} steps ahead"
        pseudo_gradients = (*said.sending, *said.sent)
        if len(pseudo_gradients) > MAX_PSEUDO_GRADIENTS * len(self.state.fragments):
            return f"{len(pseudo_gradients)} pseudo-gradients under way"
        for pseudo_gradient in pseudo_gradients:
            if self.state.fragment(pseudo_gradient.fragment) is None:
                return f"there is no fragment {pseudo_gradient.fragment}"
            id = pseudo_gradient.id
            if (id.learner, id.incarnation) != (said.learner, said.incarnation):
                return f"{pseudo_gradient.id} is not a pseudo-gradient of this life"
        return ""

    def _update_busy(self, member: Member) -> bool:
        """Switch a learner between live and busy as its report says. Returns whether it changed."""
        said, roster = member.said, self.state.roster
        if said.busy:
            changed = roster.set_busy(member)
        else:
            changed = roster.note_step_age(member, self.state.now_s, said.step_age_s, self.settings)
        if changed and member.state == LIVE:
            self._out.note("steps_again", f"{member.name} is training again")
        elif changed:
            doing = f": {said.busy}" if said.busy else ""
            self._out.note("busy", f"{member.name} is busy{doing}")
        return changed
