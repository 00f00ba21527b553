"""Decides whether a learner's process may join the run, and tells it why if it may not.

A process asks to join by sending reports, one every *beat* (`beat_s`), until it gets an answer. If
it is admitted, it begins a *life*, which lasts until it leaves or is removed. The life's number is
its *incarnation*, and a process without a life reports 0. The new life is first written to the
run's log. Once it is on disk, `Members.begin_life` makes the learner a *member*.

**Only one process can have a name.** If a second process asks for the name of a live
one, perhaps because two machines have the same host name, it is refused and told what to do. Once a
process falls silent, its name goes to the newest process that asks for it, and the old process
can't come back.

A request gets one of these answers:

    admitted          its new life is written to the log              `_admit`
    already a member  it is told so again                             `_handle_acceptable`
    refused           for good (wrong model), or for now (run ends)   `_why_refuse`, `_reject`
    name taken        for good once the other process proves alive    `_refuse_if_name_taken`
    too far ahead     the syncer has an old copy of the run           `refuse_if_from_newer_copy`

A member is *away* while the syncer has lost contact with it, but still expects it back.
A *guest* is a learner that the run doesn't trust. The *workload* knows the user's training job.
"""

from __future__ import annotations

from atoll.core import messages as msg
from atoll.core.arithmetic import total
from atoll.core.bounded import remember
from atoll.core.ids import LONGEST_NAME, is_name
from atoll.core.method.departures import Departures
from atoll.core.method.interface import Rejection
from atoll.core.method.members import Members
from atoll.core.method.news import send_refusal
from atoll.core.method.phases import Phases
from atoll.core.method.roster import Member
from atoll.core.method.rounds import Rounds
from atoll.core.method.state import RefusedProcess
from atoll.core.method.stopping import SiteStopper
from atoll.core.reasons import LIFE_OVER, NO_LENGTH_YET, OLD_COPY, REPLACED, SUSPENDED, Reason
from atoll.core.states import AWAY, FINISHING
from atoll.core.troubles import DISPUTED, sentence

MAX_SILENT_BEATS = 3
"""If another process wants a member's name, the member has this many beats (`beat_s`) to report.
After that it counts as dead, even if its connection looks alive.
"""


class JoinRequests:
    """Answers the reports of processes that aren't members. `Reports` passes them here."""

    def __init__(
        self,
        rounds: Rounds,
        phases: Phases,
        members: Members,
        departures: Departures,
        stopper: SiteStopper,
    ):
        self.settings = rounds.settings
        self.run = rounds.run
        self.state = rounds.state
        self.out = rounds.out
        self._workload = rounds.workload
        self._phases = phases
        self._members = members
        self._departures = departures
        self._stopper = stopper

    def handle(self, report: msg.LearnerReport) -> None:
        """Handle a report from a process that isn't a member, or doesn't know yet that it is."""
        if self._resumes_run(report):
            self._phases.resume()
        reason = self._why_refuse(report)
        old = self._member_before_restart(report)
        if old is not None and (reason is None or reason.code == FINISHING):
            # The old process won't come back. If the run is ending or that process had stopped
            # training, only its last work was awaited, so stop waiting. Otherwise its life ends
            # when the new one begins.
            if self.state.phase == FINISHING:
                self._departures.end_absent_life(old, "a new process has started there")
                return  # no answer yet: the new process asks again after a beat
            if old.has_stopped:
                self._departures.end_absent_life(old, "a new process has started there")
        if reason is None:
            self._handle_acceptable(report)
        else:
            self._reject(report, reason)

    def _resumes_run(self, report: msg.LearnerReport) -> bool:
        """Whether the user has just started this trusted site by hand. That continues the run, if
        it is suspended.
        """
        name, state = report.learner, self.state
        is_new_process = not report.incarnation and state.processes.get(name) != report.process
        has_same_model = report.layout == self.run.layout
        may_resume = name not in state.guests and has_same_model
        return report.resumes and is_new_process and may_resume

    def _member_before_restart(self, report: msg.LearnerReport) -> Member | None:
        """The member under this name, if it is away and another process reports in its place."""
        old = self.state.roster.present(report.learner)
        is_restarted = old is not None and old.state == AWAY and old.process != report.process
        return old if is_restarted else None

    def _handle_acceptable(self, report: msg.LearnerReport) -> None:
        """Admit a process that may take part, unless it already does or its name is taken."""
        member = self.state.roster.present(report.learner)
        if member and member.process == report.process and report.incarnation < member.incarnation:
            self._members.confirm_join(member)  # it is a member, but hasn't heard so yet
            return
        if report.incarnation:
            # It reports a life that has ended. Only a process without a life may ask for one.
            # Otherwise a duplicate of a learner's goodbye message would make the learner rejoin.
            reason = Reason(LIFE_OVER, "the run has given up on this process: join again")
            self._reject(report, reason)
            return
        if member is not None and self._refuse_if_name_taken(member, report):
            return
        is_being_admitted = self.state.joining_processes.get(report.learner) == report.process
        if is_being_admitted:
            return  # its new life is being written to disk, and it asks again every beat
        self._admit(report)

    def _admit(self, report: msg.LearnerReport) -> None:
        """Write the record of a new life, if the site's training job fits the run."""
        state, name = self.state, report.learner
        match self._workload.admit(report):
            case Rejection(reason=reason, stops_all=True):
                self._tell_refused(report, reason, final=True)
                self._stopper.stop_all_sites(reason)
            case Rejection(reason=reason):
                self._reject(report, reason)
            case dict() as job_fields:
                state.incarnation += 1
                state.joining_processes[name] = report.process
                fields = {
                    "learner": name,
                    "process": report.process,
                    "incarnation": str(state.incarnation),
                }
                if name in state.guests:
                    fields["guest"] = "yes"
                reason = Reason("hello", f"{name} joins")
                self.out.record("incarnation", fields | job_fields, reason, wait=True)
            case None:
                pass  # the decision has to wait, and the process asks again after a beat

    def _why_refuse(self, report: msg.LearnerReport) -> Reason | None:
        """Why a process can't take part; None if it can."""
        name, state = report.learner, self.state
        present = state.roster.present(name)
        if not is_name(name):
            text = f"{name[:LONGEST_NAME]!r} can't be a site's name: use letters, digits, - and _"
            return Reason("malformed", text)
        if report.layout != self.run.layout:
            return Reason(
                "layout",
                f"{name}'s model doesn't match this run's ({report.layout}, {self.run.layout}): "
                "the architecture or the frozen parameters differ",
            )
        if reason := state.why_barred(name, report.process):
            return reason  # the syncer has stopped this very process before
        if state.stopped_why and self._workload.is_listed(name):
            # This site was started with the others, but was still loading when they were stopped.
            return Reason("stopped", state.stopped_why, state.stopped_problem)
        is_member = present is not None and present.process == report.process
        has_old_life = present is not None and 0 < report.incarnation < present.incarnation
        # Another process has joined under this name since this one did.
        if state.was_replaced(name, report.process) or (has_old_life and not is_member):
            return Reason(REPLACED, f"a newer process has joined as {name}")
        if state.phase == SUSPENDED:
            return self._stopper.suspension_reason()
        if state.phase == FINISHING and not is_member:
            text = "the run is ending: you will get its final model"
            return Reason(FINISHING, text)
        return self._workload.why_no_length(report)  # if nobody says how long to train

    def _refuse_if_name_taken(self, member: Member, report: msg.LearnerReport) -> bool:
        """Refuse a process that asks for a member's name, unless that member seems to be dead.
        Returns whether the process was refused.

        The refusal is only final once the member has reported a full beat after the first request.
        Until then the member may be dead, with its last messages still on their way.
        """
        state, beat_s = self.state, self.settings.beat_s
        if member.state == AWAY:
            return False
        claimant = state.name_claimants.get(member.name)
        if claimant is None or claimant.process != report.process:
            claimant = RefusedProcess(report.process, asked_s=state.now_s)
            state.name_claimants[member.name] = claimant
        is_alive = member.heard_s >= claimant.asked_s + beat_s
        is_overdue = state.now_s > claimant.asked_s + MAX_SILENT_BEATS * beat_s
        if not is_alive and is_overdue:
            return False
        if is_alive:
            claimant.refused_s = state.now_s  # so that the run's status warns about the dispute
        reason = Reason(DISPUTED, sentence(DISPUTED, [member.name]))
        self._tell_refused(report, reason, final=is_alive)
        self.out.note(reason.code, reason.sentence)
        return True

    def _reject(self, report: msg.LearnerReport, reason: Reason) -> None:
        """Refuse a request to join, and record that the report was ignored. The reason decides
        whether it is worth asking again.
        """
        final = reason.code not in (FINISHING, LIFE_OVER, NO_LENGTH_YET)
        self._tell_refused(report, reason, final)
        self.out.refuse(report.learner, reason.code, reason.sentence)

    def _tell_refused(self, report: msg.LearnerReport, reason: Reason, final: bool) -> None:
        """Only send the refusal. Unless it is `final`, the process asks again."""
        send_refusal(
            self.state, self.out, report.learner, report.process, report.incarnation, reason, final
        )

    def refuse_if_from_newer_copy(self, report: msg.LearnerReport) -> bool:
        """Refuse a process that has seen more of the run than this syncer. Returns whether it has.

        A version is saved before it is announced, so a restart can't cause this. The syncer must
        have been started from a backup, or from the old copy of a run that was moved. Only the
        operator knows which, so the learner keeps training its newer model, and the status asks the
        operator to decide.

        The process stays refused even if other learners advance this copy past it, because the two
        copies have diverged: version 50 of one is not version 50 of the other.
        """
        state, name = self.state, report.learner
        refused = state.from_newer_copy.get(name)
        was_refused_before = refused is not None and refused.process == report.process
        versions = total(max(0, fragment.version) for fragment in state.fragments)
        # `epoch` counts the syncer's starts, and `versions` the merges of all fragments.
        is_ahead = report.epoch > state.epoch or report.versions > versions
        if not was_refused_before and not is_ahead:
            return False
        remember(  # in a dict of bounded size
            state.from_newer_copy,
            name,
            RefusedProcess(report.process, asked_s=state.now_s, refused_s=state.now_s),
        )
        reason = Reason(OLD_COPY, sentence(OLD_COPY, [name]))
        self._tell_refused(report, reason, final=False)
        if not was_refused_before and name not in state.guests:  # a guest may be lying
            self.out.note(reason.code, reason.sentence)
        return True
