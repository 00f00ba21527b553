"""Removes learners from the run, when they leave, fail or have been away for too long.

A *life* lasts from when a learner's process joins until it leaves or is removed, and its number is
the *incarnation*. A *member* is a learner with a life. The end of a life is written to the run's
log, with a code that says what becomes of the learner's uploaded work:

    cause                                        handled by         code
    the learner says goodbye                     `leave`            LEFT
    it is away, and isn't coming back            `end_absent_life`  LOST, or LEFT if it had stopped
    the operator removes it                      `retire`           LOST
    its supervisor has stopped restarting it     `gave_up`          LOST
    the run is suspended                         `stopping.py`      LEFT
    it stalls, or has another site's batches     `stopping.py`      LOST
    another process joins under its name         `members.py`       REPLACED

With LOST and REPLACED, work that still waits for a merge is dropped, and the member is removed at
once. With LEFT, that work may still be merged. Until then the member stays in the *roster* (the
table of members) in the state LEFT, and `release_settled` then removes it. It keeps its data for at
most `max_away_s` (`check_timeouts`). `roster.present` and `roster.everybody` skip such members, but
include those that are AWAY: disconnected or silent.

The *workload* hands out the training data, and decides which sites are expected back
(`workload/absences.py`). A *guest* is a learner that the run doesn't trust.
"""

from __future__ import annotations

import heapq
from dataclasses import replace

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.method import unmerged
from atoll.core.method.phases import Phases
from atoll.core.method.roster import Member
from atoll.core.method.rounds import Rounds
from atoll.core.method.state import LOST, LOST_LINK
from atoll.core.reasons import ENDED, REPLACED, SUSPENDED, Reason
from atoll.core.states import AWAY, GAVE_UP, LEFT, RETIRED

WORDS_FOR_END = {LEFT: "left", LOST: "is gone", REPLACED: "was replaced"}
"""For each way in which a life can end, the words for log messages."""
LONGEST_QUOTE = 120
"""A guest's text is truncated to this length. The status would truncate a longer one itself, and so
cut off the closing quotation mark.
"""


class Departures:
    """Ends the learners' lives."""

    def __init__(self, rounds: Rounds, phases: Phases):
        self.run = rounds.run
        self.state = rounds.state
        self.out = rounds.out
        self._workload = rounds.workload
        self._rounds = rounds
        self._phases = phases

    # ------------------------------------------------------------ why a life ends

    def leave(self, member: Member) -> None:
        """Handle a learner that leaves on purpose. Its remaining work may still be merged."""
        why = member.report.leaving
        if member.name in self.state.guests:  # quote it, or it could pose as Atoll's own advice
            why = 'the guest wrote "{}"'.format(why[:LONGEST_QUOTE].replace('"', "'"))
        self.depart(member, LEFT, why, since_s=self.state.now_s, missing_why=why)
        if member.report.is_done:  # its loop has ended by itself, and wasn't interrupted
            # For each fragment, the step up to which the learner has sent its work.
            sent_steps = [unmerged.sent_step(member, fragment) for fragment in self.state.fragments]
            for upload in member.report.sent:  # it may not have heard that these were dropped
                sent_steps[upload.fragment] = max(sent_steps[upload.fragment], upload.at_step)
            num_unsent_steps = max(0, member.step - min(sent_steps))
            self._workload.on_loop_end(member, num_unsent_steps, self.out)
        self.start_timeout(member, self.state.now_s)
        staying = [other.name for other in self.state.roster.everybody()]
        if not self.state.has_trusted(staying):
            # Guests alone can't make another round due, so merge the departed learners' work now.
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

    def retire(self, event: ev.RetireAsked) -> None:
        """Stop expecting a site that is away or missing, because the operator has removed it."""
        name, member = event.learner, self.state.roster.present(event.learner)
        if member is not None and member.state != AWAY:
            text = f"{name} is still connected: stop it first, or throw it out with --revoke"
            self.out.refuse(name, "still_here", text)
            return
        if member is not None:
            self.depart(member, LOST, why=RETIRED, since_s=member.gone_since_s, missing_why=RETIRED)
        self._workload.on_command(event, was_member=member is not None, out=self.out)

    def gave_up(self, event: ev.GaveUp) -> None:
        """Handle a site that has failed for good. It still counts as missing, but isn't awaited."""
        state, member = self.state, self.state.roster.present(event.learner)
        if state.phase in (ENDED, SUSPENDED):
            return
        if member is not None:
            self.depart(member, LOST, why=GAVE_UP, since_s=state.now_s, missing_why=GAVE_UP)
        self._workload.on_command(event, was_member=member is not None, out=self.out)

    def end_absent_life(self, member: Member, why: str) -> None:
        """End the life of a learner that is away.

        If the learner had stopped training and was sending its last work, as on a spot machine that
        is being reclaimed, the work that has arrived is still merged.
        """
        code = LEFT if member.has_stopped else LOST
        # Without a goodbye, its loop doesn't count as done, whatever its last report says.
        member.report = replace(member.report, is_done=False)
        self.depart(member, code, why, since_s=member.gone_since_s, missing_why=LOST_LINK)
        if code == LEFT:
            self.start_timeout(member, self.state.now_s)
            self.release_settled()

    # ------------------------------------------------------------ ending it

    def depart(self, member: Member, code: str, why: str, since_s: float, missing_why: str) -> None:
        """End a life without starting a new one, and write that to the log.

        `code` is `LEFT` if the learner's uploaded work should still be merged, and `LOST` if not.
        `why` goes into the log. If the site is expected back, the status shows that it has been
        missing since `since_s`, with `missing_why` as the reason.
        """
        reason = self.clean_up_life(member, code, why)
        if code == LOST:
            self.out.add(fx.Close(member.name, member.process, reason))  # close its connection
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
        # This updates the roster at once, without waiting until the record is on disk.
        self.out.record("departed", fields, reason, wait=False)
        if code == LEFT:  # tell the workload how much of its work may still be merged
            self._rounds.update_unmerged_work(member)
        self._rounds.recount()  # the open rounds stop waiting for it, so some may be over
        self._rounds.close_and_call()

    def clean_up_life(self, member: Member, code: str, why: str) -> Reason:
        """The part of `depart` that also applies to a life that is REPLACED.

        Drops the learner's waiting work unless it LEFT, and returns the reason for the log. It
        doesn't change the roster: the caller's record does that.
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
            # Merges that are ordered, but not on disk yet, don't count.
            self._workload.finish_data(member, count_unsaved=False, out=self.out)
        for name in state.roster.names(LEFT):
            if not any(fragment.pseudo_gradients_of(name) for fragment in state.fragments):
                self._workload.on_forget(state.roster.members[name])
                state.forget(state.roster.members[name])

    # ------------------------------------------------------------ timeouts

    def start_timeout(self, member: Member, since_s: float) -> None:
        """Have `check_timeouts` look at this member `max_away_s` after `since_s`."""
        member.gone_since_s = since_s
        end_s = member.gone_since_s + self.run.max_away_s
        # `life_ends` is a heap, with the earliest timeout first.
        heapq.heappush(self.state.life_ends, (end_s, member.incarnation, member.name))

    def next_deadline_s(self) -> float:
        """When `check_timeouts` may next give up on a learner that is away or has left."""
        if not self.state.life_ends:
            return ev.NEVER
        end_s, _incarnation, _name = self.state.life_ends[0]
        return end_s

    def check_timeouts(self) -> None:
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
                continue  # that life is already over
            if state.now_s < member.gone_since_s + max_away_s:
                continue  # it came back and went away again, so it has a later heap entry
            if member.state == LEFT:
                # Its remaining work is still waiting for a merge, but others may have its data now.
                self._workload.free_data(member)
            elif member.state == AWAY and (state.roster.is_anybody_here or state.phase == ENDED):
                self.end_absent_life(member, f"it was away for {max_away_s:g} s")
            elif member.state == AWAY:  # so is everybody else: check again later
                heapq.heappush(state.life_ends, (state.now_s + max_away_s, incarnation, name))
