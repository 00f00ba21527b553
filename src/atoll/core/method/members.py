"""Handles learners that enter the run, lose their connection, come back, leave or are stopped.

A *life* lasts from when a learner's process joins until it leaves or is removed, and its number is
the *incarnation*. A *member* is a learner with a life. The start and the end of each life are
written to the run's log, so they survive a restart of the syncer. `join_requests.py` decides who
may join. A *guest* is a learner that the run doesn't trust, and the *workload* is the part of the
syncer that hands out the training data.

**A learner that loses its connection** remains a member for a while. With `max_away_s = 120`:

    b's link goes down           b is away: nobody waits for it, but it keeps its work and its data
    b is back after a minute     it continues as if nothing had happened
    b is away for two minutes    its life is over: its work is dropped, and others get its data
    b is back after an hour      it learns that its life is over, and asks for a new one

**How a life ends** decides its code:

    cause                                        method             code
    the learner says goodbye                     `leave`            LEFT
    the run is suspended                         `_tell_to_exit`    LEFT
    it is away, and isn't coming back            `end_absent_life`  LOST, or LEFT if it had stopped
    it stalls, or has another site's batches     `_stop`            LOST
    the operator removes it                      `retire`           LOST
    its supervisor has stopped restarting it     `gave_up`          LOST
    another process joins under its name         `_replace`         REPLACED

With LOST and REPLACED, its uploaded work that still waits for a merge is dropped, and the member is
removed at once. With LEFT, that work may still be merged. The member stays in the roster until then
(`release_settled`), and keeps its data for at most `max_away_s` (`end_lives`).
`workload/absences.py` decides which sites are expected back.

A method that is named after an event, such as `invited` or `finished`, handles that event.
"""

from __future__ import annotations

import heapq
from dataclasses import replace

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import problems
from atoll.core.events import NEVER
from atoll.core.method import stalls, unmerged
from atoll.core.method.news import refusal_for
from atoll.core.method.phases import Phases
from atoll.core.method.roster import Member
from atoll.core.method.rounds import Rounds
from atoll.core.method.state import LOST, LOST_LINK, Record
from atoll.core.reasons import (
    ENDED,
    REPLACED,
    STALLED,
    SUSPENDED,
    Reason,
)
from atoll.core.states import AWAY, GAVE_UP, INITIAL, LEFT, RETIRED, TRAINING, Stop

WORDS_FOR_END = {LEFT: "left", LOST: "is gone", REPLACED: "was replaced"}
"""For each way in which a life can end, the words for log messages."""

WAS_STOPPED = "it was stopped, and has said why"
"""What the status says about a missing site that the syncer itself has stopped."""
LONGEST_QUOTE = 120
"""A guest's text is truncated to this length. The status would truncate a longer one itself, and so
cut off the closing quotation mark.
"""


class Members:
    """Begins and ends the learners' lives. `SyncerCore` and `Reports` pass their events here."""

    def __init__(self, rounds: Rounds, phases: Phases):
        self.settings = rounds.settings
        self.run = rounds.run
        self.state = rounds.state
        self.out = rounds.out
        self._workload = rounds.workload
        self._rounds = rounds
        self._phases = phases

    # ------------------------------------------------------------ joining

    def invited(self, event: ev.Invited) -> None:
        """Record whether a learner is a guest (untrusted). That can change with a new invite."""
        self.state.invited(event)
        member = self.state.roster.present(event.learner)
        if member is not None:
            self._rounds.presence_changed(member)

    def tell_refused(
        self, name: str, process: str, incarnation: int, reason: Reason, final: bool = True
    ) -> None:
        """Send a refusal to a process. If it is `final`, the process should stop asking."""
        news = refusal_for(self.state, name, process, incarnation, reason, final)
        self.out.add(fx.Send(news, reason))

    def begin_life(self, record: Record) -> None:
        """Make a learner a member, now that the record of its new life is on disk."""
        state, fields = self.state, record.fields
        name, process = fields["learner"], fields["process"]
        incarnation = int(fields["incarnation"])
        old = state.roster.members.get(name)
        if old is not None and old.incarnation < incarnation:
            self._replace(old, process)
        length_before = self._workload.length()
        self.out.apply(record.kind, fields)  # the journal adds the member to the roster
        member = state.roster.current(name, incarnation)
        if member is None:  # a newer life has already begun under this name
            reason = Reason(REPLACED, f"a newer process has joined as {name}")
            self.tell_refused(name, process, incarnation=0, reason=reason)
            return
        self.out.note("joined", f"{name} joined")
        self.confirm_join(member)
        # The user may start a site of a finished run again, with more epochs in its config.
        if state.phase == ENDED and self._workload.length() > length_before:
            self._phases.reopen(f"{name}'s config has become longer")
        for warned, warning in self._workload.on_join(member, self.out).items():
            state.roster.members[warned].warning = warning
        if state.phase == SUSPENDED:  # the run was suspended while the record was being written
            self.suspended()

    def _replace(self, old: Member, process: str) -> None:
        """End the old member's life, because `process` has joined under its name."""
        if old.state == LEFT and old.name not in self.state.guests:
            # Merge the old life's remaining work now, or it would be dropped. Not for a guest,
            # which could close every round early by leaving and rejoining.
            self._rounds.merge_work_of([old.name])
            # Its data counts as trained, although those merges are only ordered so far.
            self._workload.finish_data(old, with_ordered=True, out=self.out)
        self.state.name_claimants.pop(old.name, None)
        reason = self._clean_up_life(old, REPLACED, f"process {process} joined under its name")
        self.tell_refused(old.name, old.process, old.incarnation, reason)
        self.out.add(fx.Close(old.name, old.process, reason))

    def confirm_join(self, member: Member) -> None:
        """Tell a process that it has joined. It may have been told before."""
        member.heard_s = self.state.now_s
        self.out.notify([member.name])
        if self.came_back(member):
            self._rounds.presence_changed(member)
            self._rounds.close_and_call()

    # ------------------------------------------------------------ stopping sites

    def check_batches(self, member: Member) -> None:
        """Stop one site, or all of them, if sites turn out to train on the same batches."""
        rejection = self._workload.check_batches(member)
        if rejection is None:
            return
        if rejection.stops_all:
            self.stop_all_sites(rejection.reason)
        else:
            self._stop(self.state.roster.members[rejection.site], rejection.reason)

    def check_stall(self, member: Member) -> None:
        """Stop a trusted site that has stalled. If all have stalled, suspend the run."""
        state, settings, run, workload = self.state, self.settings, self.run, self._workload
        is_running = state.phase in (INITIAL, TRAINING) and state.roster.present(member.name)
        reason = stalls.why_stalled(state, settings, run, workload, member) if is_running else None
        if reason is None:
            return
        if stalls.have_all_stalled(state, settings, run, workload):
            why = f"{stalls.NOTHING_COUNTS}: {reason}"
            self._phases.stop(Stop("stalled", why))
            self._tell_to_exit(Reason(SUSPENDED, why), state.trusted())
            return
        self._stop(member, reason)
        if reason.code == STALLED:  # unlike a site that hangs, it won't be restarted
            self.gave_up(ev.GaveUp(member.name))

    def suspended(self) -> None:
        """Tell all members to exit, because the run is suspended."""
        self._tell_to_exit(self.suspension_reason(), self.state.roster.everybody())

    def suspension_reason(self) -> Reason:
        """Why a site has to exit while the run is suspended."""
        return Reason.of(SUSPENDED, problems.SiteSuspended(self.state.why))

    def _tell_to_exit(self, reason: Reason, members: list[Member]) -> None:
        """End these members' lives. The work that they have already sent is still merged."""
        for member in members:
            self._stop(member, reason, LEFT)
            self._start_timeout(member, self.state.now_s)
        self.release_settled()

    def stop_all_sites(self, reason: Reason) -> None:
        """Stop all trusted sites. The reason is kept for the status and for latecomers."""
        self.state.stopped_why = reason.sentence
        self.state.stopped_problem = reason.encoded_problem
        for member in self.state.trusted():
            self._stop(member, reason)

    def _stop(self, member: Member, reason: Reason, code: str = LOST) -> None:
        """End a member's life, tell its process why, and don't let that process join again."""
        self.state.bar(member, reason)
        self.tell_refused(member.name, member.process, member.incarnation, reason)
        member.report = replace(member.report, is_done=False)  # its loop hasn't reached its end
        self._depart(member, code, reason.sentence, self.state.now_s, missing_why=WAS_STOPPED)

    # ------------------------------------------------------------ live and away

    def came_back(self, member: Member) -> bool:
        """Note that an absent learner is reporting again. Returns whether it had been away.

        The caller notifies `Rounds` after it has stored the learner's new counts.
        """
        if member.state != AWAY:
            return False
        if member.was_away:
            self.out.note("back", f"{member.name} is back")
        if not self.state.roster.is_anybody_here:
            # All members were away, so the fault may have been the syncer's. Extend their
            # deadlines by the length of that outage.
            self._workload.on_reconnect()
            members = self.state.roster.members.values()
            outage_s = self.state.now_s - max(other.gone_since_s for other in members)
            for other in members:
                if other.state == AWAY:
                    self._start_timeout(other, other.gone_since_s + outage_s)
        self.state.roster.connect(member, self.state.now_s, self.settings)
        return True

    def went_away(self, member: Member, why: str) -> None:
        """Handle a learner that is disconnected or silent. It remains a member for `max_away_s`."""
        member.was_away = True
        self._start_timeout(member, self.state.now_s)
        text = f"away ({why}); holding its place for {self.run.max_away_s:g} s"
        self.out.note("away", f"{member.name} is {text}")
        self._rounds.presence_changed(member)

    def _start_timeout(self, member: Member, since_s: float) -> None:
        """Have `end_lives` check this member `max_away_s` after `since_s`. If it is away then, its
        life ends. If it has left, its data is freed.
        """
        member.gone_since_s = since_s
        end_s = member.gone_since_s + self.run.max_away_s
        heapq.heappush(self.state.life_ends, (end_s, member.incarnation, member.name))

    def disconnected(self, event: ev.Disconnected) -> None:
        """Mark a learner as away because its connection closed, unless it has already left."""
        member = self.state.roster.present(event.learner)
        if member is None or member.process != event.process:
            return
        was_away = member.state == AWAY
        self.state.roster.disconnect(member)
        if not was_away:
            self.went_away(member, event.why)
            self._rounds.close_and_call()

    # ------------------------------------------------------------ the end of a life

    def leave(self, member: Member) -> None:
        """Handle a learner that leaves on purpose. Its remaining work may still be merged."""
        why = member.report.leaving
        if member.name in self.state.guests:  # quote it, or it could pose as Atoll's own advice
            why = 'the guest wrote "{}"'.format(why[:LONGEST_QUOTE].replace('"', "'"))
        self._depart(member, LEFT, why, self.state.now_s, missing_why=why)
        if member.report.is_done:  # its loop has ended by itself, and wasn't interrupted
            sent_steps = [unmerged.sent_step(member, fragment) for fragment in self.state.fragments]
            num_unsent_steps = max(0, member.step - min(sent_steps))
            self._workload.on_loop_end(member, num_unsent_steps, self.out)
        self._start_timeout(member, self.state.now_s)
        staying = [other.name for other in self.state.roster.everybody()]
        if not self.state.has_trusted(staying):  # there won't be another round
            self._rounds.merge_work_of(self.state.roster.names(LEFT))
        self.release_settled()

    def finished(self, event: ev.Finished) -> None:
        """Handle the news that a site's training loop has ended by itself, without an error."""
        name, member = event.learner, self.state.roster.present(event.learner)
        if member is not None and member.state != AWAY:  # its goodbye may be on its way
            self.out.refuse(name, "still_here", f"{name} hasn't left the run yet")
            return
        if member is not None and self.state.phase != ENDED:  # its goodbye was lost
            self.end_absent_life(member, "its loop has ended")
        self._workload.on_command(event, was_member=member is not None, out=self.out)

    def listed(self, event: ev.SitesListed) -> None:
        """Record which sites `atoll up` is starting, and resume the run if it is suspended."""
        self._workload.on_command(event, was_member=False, out=self.out)
        self._phases.resume(may_have_ended=event.continues)

    def end_absent_life(self, member: Member, why: str) -> None:
        """End the life of a learner that is away.

        If the learner had stopped training and was sending its last work, as on a spot machine that
        is being reclaimed, the work that has arrived is still merged.
        """
        code = LEFT if member.has_stopped else LOST
        member.report = replace(member.report, is_done=False)  # it hasn't said that it is done
        self._depart(member, code, why, member.gone_since_s, missing_why=LOST_LINK)
        if code == LEFT:
            self._start_timeout(member, self.state.now_s)
            self.release_settled()

    def _depart(
        self, member: Member, code: str, why: str, since_s: float, missing_why: str
    ) -> None:
        """End a life without starting a new one, and write that to the log.

        `code` is `LEFT` if the learner's uploaded work should still be merged, and `LOST` if not.
        `why` goes into the log. If the site is expected back, the status shows that it has been
        missing since `since_s`, with `missing_why` as the reason.
        """
        reason = self._clean_up_life(member, code, why)
        if code == LOST:
            self.out.add(fx.Close(member.name, member.process, reason))
        fields = {
            "learner": member.name,
            "incarnation": str(member.incarnation),
            "code": code,
            "tokens": str(member.tokens),
            "step": str(member.step),
        }
        fields |= self._workload.on_departure(
            member, has_left=code == LEFT, why=missing_why, since_s=since_s, out=self.out
        )
        self.out.record("departed", fields, reason, wait=False)
        if code == LEFT:
            self._rounds.count_unmerged(member)
        self._rounds.recount()
        self._rounds.close_and_call()

    def retire(self, event: ev.RetireAsked) -> None:
        """Stop expecting a site that is away or missing, because the operator has removed it."""
        name, member = event.learner, self.state.roster.present(event.learner)
        if member is not None and member.state != AWAY:
            text = f"{name} is still connected: stop it first, or throw it out with --revoke"
            self.out.refuse(name, "still_here", text)
            return
        if member is not None:
            self._depart(member, LOST, RETIRED, member.gone_since_s, missing_why=RETIRED)
        self._workload.on_command(event, was_member=member is not None, out=self.out)

    def gave_up(self, event: ev.GaveUp) -> None:
        """Handle a site that has failed for good. It still counts as missing, but isn't awaited."""
        state, member = self.state, self.state.roster.present(event.learner)
        if state.phase in (ENDED, SUSPENDED):
            return
        if member is not None:
            self._depart(member, LOST, GAVE_UP, state.now_s, missing_why=GAVE_UP)
        self._workload.on_command(event, was_member=member is not None, out=self.out)

    def _clean_up_life(self, member: Member, code: str, why: str) -> Reason:
        """Log that a life ends, and drop its waiting work unless it `LEFT`. Returns the reason.

        The caller changes the roster, by applying a record.
        """
        name, incarnation = member.name, member.incarnation
        reason = Reason(code, f"{name} {WORDS_FOR_END[code]}: {why}")
        if code != LEFT:
            self._rounds.intake.drop_all_of(name, code, f"the site {WORDS_FOR_END[code]}: {why}")
        if incarnation == self.state.initialiser_life:
            self._phases.initialisers.release()  # another learner has to send the initial weights
        self.out.add(fx.Note(reason))
        return reason

    def release_settled(self) -> None:
        """Record which data is now merged, and forget departed learners with no waiting work."""
        state = self.state
        for member in state.roster.members.values():
            self._workload.finish_data(member, with_ordered=False, out=self.out)
        for name in state.roster.names(LEFT):
            if not any(fragment.pseudo_gradients_of(name) for fragment in state.fragments):
                self._workload.on_forget(state.roster.members[name])
                state.forget(state.roster.members[name])

    def end_lives(self) -> None:
        """End the lives of learners that were away for `max_away_s`, and free the data of those
        that have left.

        If everybody is away, nobody's life ends: the syncer's own network may be down. The model
        doesn't change meanwhile, so all their work can still be merged.
        """
        state, max_away_s = self.state, self.run.max_away_s
        while state.life_ends and state.life_ends[0][0] <= state.now_s:
            _, incarnation, name = heapq.heappop(state.life_ends)
            member = state.roster.members.get(name)
            if member is None or member.incarnation != incarnation:
                continue
            if state.now_s < member.gone_since_s + max_away_s:
                continue  # it came back and went away again, so it has a later heap entry
            if member.state == LEFT:
                # Its remaining work is still waiting for a merge, but others may have its data now.
                self._workload.free_data(member)
            elif member.state == AWAY and (state.roster.is_anybody_here or state.phase == ENDED):
                self.end_absent_life(member, f"it was away for {max_away_s:g} s")
            elif member.state == AWAY:  # so is everybody else: check again later
                heapq.heappush(state.life_ends, (state.now_s + max_away_s, incarnation, name))

    def restarted(self) -> None:
        """After a syncer restart, mark all members as away, each with the full `max_away_s`."""
        self.state.life_ends.clear()
        self.state.joining_processes.clear()  # those processes will ask again
        for member in self.state.roster.members.values():
            # A life's age limits how many steps it may claim. We don't know how long the syncer was
            # down, so make it infinitely old.
            member.life_began_s = -NEVER
            if member.state != LEFT:
                self.state.roster.disconnect(member)
            member.was_away = True
            self._start_timeout(member, self.state.now_s)
        self._workload.on_restart()
