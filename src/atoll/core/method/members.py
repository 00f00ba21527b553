"""Who takes part: learners that join, lose their connection, come back, leave or are retired.

A live process keeps its name. If a second process asks for the same name, perhaps because two
machines have the same host name, it is refused and told what to do. Once a process falls silent,
its name goes to the newest process that asks for it, and the old process can't come back.

A learner that loses its connection keeps its place for a while. An example with `max_away_s = 120`:

    b's link goes down           b is away: nobody waits for it, but it keeps its work and its data
    b is back after a minute     it continues as if nothing had happened
    b is away for two minutes    its life is over: its work is dropped, and others get its data
    b is back after an hour      it learns that its life is over, and asks for a new one

A learner that left on purpose keeps its data until its remaining work is merged or dropped, but for
`max_away_s` at most. `state.py` explains which sites are expected back.
"""

from __future__ import annotations

import heapq
import json
import math
from dataclasses import asdict, replace

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import messages as msg
from atoll.core.arithmetic import total
from atoll.core.events import NEVER
from atoll.core.ids import LONGEST_NAME, is_name
from atoll.core.method import stalls
from atoll.core.method.news import refusal_for
from atoll.core.method.phases import Phases
from atoll.core.method.roster import AWAY, LEFT, Member
from atoll.core.method.rounds import Rounds
from atoll.core.method.state import (
    FINISHING,
    GAVE_UP,
    INITIAL,
    LOST,
    LOST_LINK,
    TRAINING,
    Record,
    Rival,
    Stop,
    remember,
)
from atoll.core.plans import Plan, difference
from atoll.core.reasons import ENDED, LIFE_OVER, OLD_COPY, REPLACED, STALLED, SUSPENDED, Reason
from atoll.core.syncer.causes import DISPUTED, sentence
from atoll.core.workload import batch_check as check
from atoll.core.workload import learning_rate as scaling
from atoll.core.workload import loops, progress, shares
from atoll.core.workload.leases import fields_of, lease_size
from atoll.core.workload.length import NO_LENGTH, NO_LENGTH_YET, Situation
from atoll.core.workload.seats import LoopEnd

BEATS_OF_LIFE = 3
"""A process that is silent for this many beats is dead, even if its connection looks alive."""
ENDED_BY = {LEFT: "left", LOST: "is gone", REPLACED: "was replaced"}

WAS_STOPPED = "it was stopped, and has said why"
LONGEST_QUOTE = 120
"""The status shortens a longer text, which would cut off its closing quotation mark."""


class Members:
    """Handles learners joining and leaving."""

    def __init__(self, rounds: Rounds, phases: Phases):
        self.settings = rounds.settings
        self.run = rounds.run
        self.state = rounds.state
        self.out = rounds.out
        self._rounds = rounds
        self._phases = phases

    # ------------------------------------------------------------ joining

    def invited(self, event: ev.Invited) -> None:
        """Note whether a learner is a guest. Its name may have had another kind of invite."""
        self.state.invited(event)
        member = self.state.roster.present(event.learner)
        if member is not None:
            self._rounds.presence_changed(member)

    def saw_newer_copy(self, said: msg.Standing) -> bool:
        """Whether a process has seen more of the run than this syncer has. If so, refuse it.

        A version is saved before it is announced, so a restart can't cause this. The syncer must
        have been started from a backup, or from the old copy of a run that was moved. Only the
        operator knows which, so the learner keeps training its newer model, and the status asks the
        operator to decide.

        The process stays refused even if other learners advance this copy past it, because the two
        copies have diverged: version 50 of one is not version 50 of the other.
        """
        state, name = self.state, said.learner
        known = state.from_newer_copy.get(name)
        is_known = known is not None and known.process == said.process
        versions = total(max(0, fragment.version) for fragment in state.fragments)
        if not is_known and said.epoch <= state.epoch and said.versions <= versions:
            return False
        remember(state.from_newer_copy, name, Rival(said.process, state.now_s, state.now_s))
        reason = Reason(OLD_COPY, sentence(OLD_COPY, [name]))
        self._tell_refused(name, said.process, said.incarnation, reason, final=False)
        if not is_known and name not in state.guests:  # a guest may be lying
            self.out.note(reason.code, reason.sentence)
        return True

    def wants_to_join(self, said: msg.Standing) -> None:
        """Handle a report from a process that isn't a member, or doesn't know yet that it is."""
        name, state = said.learner, self.state
        is_new = not said.incarnation and state.processes.get(name) != said.process
        if said.resumes and is_new and name not in state.guests and said.layout == self.run.layout:
            self._phases.resume()
        reason = self._refusal(said)
        old = state.roster.present(name)
        is_successor = reason is None or reason.code == FINISHING
        if is_successor and old and old.state == AWAY and old.process != said.process:
            if state.phase == FINISHING:  # the run needn't wait for it any longer
                self._lose(old, "a new process has started there")
                return
            if old.has_stopped:
                self._lose(old, "a new process has started there")
        if reason is not None:
            self._reject(said, reason)
            return
        member = state.roster.present(name)
        if member and member.process == said.process and said.incarnation < member.incarnation:
            # It is already a member, but hasn't heard so yet.
            self._let_in(member)
            return
        if said.incarnation:
            # Only a process without a life may ask for one. Otherwise a duplicate of a learner's
            # goodbye message would make the learner rejoin.
            self._reject(
                said, Reason(LIFE_OVER, "the run has given up on this process: join again")
            )
            return
        if member is not None and self._keeps_its_name(member, said):
            return
        if state.asking.get(name) == said.process:
            return  # its new life is being written to disk, and it asks again every beat
        if name not in state.guests and self._refuses_job(said):
            return
        state.incarnation += 1
        state.asking[name] = said.process
        fields = {"learner": name, "process": said.process, "incarnation": str(state.incarnation)}
        if name in state.guests:
            fields["guest"] = "yes"
        if said.training:
            fields["training"] = said.training
        if said.plan:
            fields |= said.plan.to_record()
        if name not in state.guests:
            fields |= self._set_by_plan(name, said.plan)
        self.out.record("incarnation", fields, Reason("hello", f"{name} joins"), wait=True)

    def _refuses_job(self, said: msg.Standing) -> bool:
        """Refuse a site whose job doesn't fit those of the others. At the run's start, that costs
        a minute, so all sites are stopped. Nobody knows which one has the right data.
        """
        state, name, plan = self.state, said.learner, said.plan or Plan()
        # A site that is away may be about to restart with new data too.
        away = {*state.roster.names(AWAY)} - self._joining().keys()
        others = {who: own for who, own in self._plans_beside(name).items() if who not in away}
        jobs = {who: own.job for who, own in others.items()}
        reason = state.length.undeclared(name, plan.job, jobs, self.run)
        reason = reason or loops.why_not_beside(name, plan, others, self.run)
        if not reason:
            return False
        if any(other in state.asking for other in others):
            return True  # it asks again, and by then the others are members
        if not self._is_founding(name):
            self._reject(said, reason)
            return True
        self._tell_refused(name, said.process, said.incarnation, reason)
        self._stop_run(reason)
        return True

    def check_batches(self, member: Member) -> None:
        """Stop sites that train on the same batches: all at the run's start, or else the newer."""
        state = self.state
        twin = check.note(state, member)
        if twin is None or self.run.allow_duplicate_work or state.phase in (FINISHING, ENDED):
            return
        newer = max(member, twin, key=lambda each: each.incarnation)
        # A very short run may be over half done by its first comparison.
        is_first_sample = len(member.samples) == len(twin.samples) == 1
        is_new = not any(site.earlier_tokens for site in state.sites.values())
        is_early = (
            self._is_in_first_half() or (is_first_sample and is_new)
        ) and not state.tally.compared
        if is_early and newer.name in state.length.founders:
            self._stop_run(check.same_batches(member, twin))
        else:
            self._stop(newer, check.same_batches(member, twin))

    def check_stall(self, member: Member) -> None:
        """Stop a trusted site whose work doesn't count. If nobody's does, suspend the run."""
        state, settings, run = self.state, self.settings, self.run
        is_going = state.phase in (INITIAL, TRAINING) and state.roster.present(member.name)
        reason = stalls.why_stalled(state, settings, run, member) if is_going else None
        if reason is None:
            return
        if stalls.is_hopeless(state, settings, run):
            why = f"{stalls.NOTHING_COUNTS}: {reason}"
            self._phases.stop(Stop("stalled", why))
            self._send_home(why, state.trusted())
            return
        self._stop(member, reason)
        if reason.code == STALLED:
            self.gave_up(member.name)

    def suspended(self) -> None:
        """Send everybody home."""
        self._send_home(f"the run is suspended: {self.state.why}", self.state.roster.everybody())

    def _send_home(self, why: str, members: list[Member]) -> None:
        """The work that these sites have sent is still merged."""
        for member in members:
            self._stop(member, Reason(SUSPENDED, why), LEFT)
            self._life_ends_later(member, self.state.now_s)
        self.release_settled()

    def _stop_run(self, reason: Reason) -> None:
        self.state.stopped_why = reason.sentence
        for member in self.state.trusted():
            self._stop(member, reason)

    def _stop(self, member: Member, reason: Reason, code: str = LOST) -> None:
        """End a life, and don't let its process join again."""
        self.state.bar(member, reason)
        self._tell_refused(member.name, member.process, member.incarnation, reason)
        member.said = replace(member.said, is_done=False)
        self._depart(member, code, reason.sentence, self.state.now_s, missing=WAS_STOPPED)

    def _plans_beside(self, name: str) -> dict[str, Plan]:
        """Those of the other trusted sites that haven't stopped training, or are about to begin."""
        state = self.state
        plans = {
            member.name: member.plan
            for member in state.trusted()
            if not member.has_stopped and state.phase != ENDED
        }
        plans |= {other: Plan.from_record(fields) for other, fields in self._joining().items()}
        return {other: plan or Plan() for other, plan in plans.items() if other != name}

    def _joining(self) -> dict[str, dict[str, str]]:
        """The records of the trusted sites whose new lives aren't on disk yet."""
        records = (record.fields for record in self.state.pending.values())
        return {fields["learner"]: fields for fields in records if "role" in fields}

    def _is_founding(self, name: str) -> bool:
        """Whether a trusted site that joins now is one of those that the run begins with."""
        state, length = self.state, self.state.length
        founders = {*length.founders, *self._joining()}
        if not founders or (name in founders and not state.trained and state.phase != ENDED):
            return True
        if len(founders) >= self.settings.M or state.phase == ENDED:
            return False
        # The run keeps half of its length for that long (`shares.is_half_reached`).
        is_waiting = state.phase == INITIAL or state.now_s < length.founded_s + self.run.max_away_s
        return is_waiting and self._is_in_first_half()

    def _is_in_first_half(self) -> bool:
        """Also if the run's length is unknown."""
        return self.state.done <= 0.5

    def _set_by_plan(self, name: str, plan: Plan | None) -> dict[str, str]:
        """The fields of a record that say what a trusted site's job decides for the run."""
        state, run = self.state, self.run
        now = Situation(
            is_founding=self._is_founding(name),
            has_ended=state.phase == ENDED,
            others={other: own.job for other, own in self._plans_beside(name).items()},
            before=state.sites[name].plan if name in state.sites else None,
        )
        fields = {"role": state.length.role_of(name, plan, now, run), "data": run.data_rule}
        if plan is not None and plan.assignment.reading == "interleaved" and not run.has_own_data:
            rows = [member.said.received.stream_row for member in state.trusted()]
            fields["furthest_row"] = str(max([0, *rows, *state.seats.rows.values()]))
        if plan is None or plan.assignment.reading != "leased":
            return fields
        job, assignment = plan.job, plan.assignment
        step_size = math.ceil(job.data.rows_in_batch(job.replicas) * assignment.accumulation)
        if job.data.is_comparable or run.data_rule != "own":
            fields["lease_items"] = str(lease_size(job.data.num_rows, step_size, self.settings.M))
            book, keys = state.leases, [other.data.key for other in now.others.values()]
            is_unused = book.data and book.data not in keys and not state.length.adds_up
            if is_unused and not book.is_for(plan, run) and run.data_rule != "own":
                fields["replaces_data"] = "yes"  # the user has changed or mended it
            if run.share_skipped:  # the earlier run has read the first rows
                all_steps = run.budget_steps * plan.assignment.division or plan.assignment.steps
                fields["skipped_rows"] = str(int(run.share_skipped * all_steps) * step_size)
        return fields

    def _refusal(self, said: msg.Standing) -> Reason | None:
        """Why a process can't take part; None if it can."""
        name, state = said.learner, self.state
        present = state.roster.present(name)
        if not is_name(name):
            text = f"{name[:LONGEST_NAME]!r} can't be a site's name: use letters, digits, - and _"
            return Reason("malformed", text)
        if said.layout != self.run.layout:
            return Reason(
                "layout",
                f"{name}'s model doesn't match this run's ({said.layout}, {self.run.layout}): "
                "the architecture or the frozen parameters differ",
            )
        if reason := state.why_stopped(name, said.process):
            return reason
        if state.stopped_why and name in state.listed:  # it was still loading then
            return Reason("stopped", state.stopped_why)
        is_member = present is not None and present.process == said.process
        has_old_life = present is not None and 0 < said.incarnation < present.incarnation
        if state.was_replaced(name, said.process) or (has_old_life and not is_member):
            return Reason(REPLACED, f"a newer process has joined as {name}")
        if state.phase == SUSPENDED:
            return Reason(SUSPENDED, f"the run is suspended: {state.why}")
        if state.phase == FINISHING and not is_member:
            text = "the run is ending: you will get its final model"
            return Reason(FINISHING, text)
        if state.length.total(self.run) or state.length.has_whole_loops:
            return None
        if name in state.guests:
            return NO_LENGTH_YET
        assignment = (said.plan or Plan()).assignment
        return None if assignment.steps or assignment.ends_itself else NO_LENGTH

    def _keeps_its_name(self, member: Member, said: msg.Standing) -> bool:
        """Whether the member keeps its name when another process asks for it.

        The refusal is final once the member has reported a full beat after the request. Until then
        the member may be dead, with its last messages still on their way.
        """
        state, beat_s = self.state, self.settings.beat_s
        if member.state == AWAY:
            return False
        rival = state.rivals.get(member.name)
        if rival is None or rival.process != said.process:
            rival = Rival(said.process, asked_s=state.now_s)
            state.rivals[member.name] = rival
        is_alive = member.heard_s >= rival.asked_s + beat_s
        if not is_alive and state.now_s > rival.asked_s + BEATS_OF_LIFE * beat_s:
            return False
        if is_alive:
            rival.refused_s = state.now_s
        reason = Reason(DISPUTED, sentence(DISPUTED, [member.name]))
        self._tell_refused(member.name, said.process, said.incarnation, reason, final=is_alive)
        self.out.note(reason.code, reason.sentence)
        return True

    def _reject(self, said: msg.Standing, reason: Reason) -> None:
        final = reason.code not in (FINISHING, LIFE_OVER, NO_LENGTH_YET.code)
        self._tell_refused(said.learner, said.process, said.incarnation, reason, final)
        self.out.refuse(said.learner, reason.code, reason.sentence)

    def _tell_refused(
        self, name: str, process: str, life: int, reason: Reason, final: bool = True
    ) -> None:
        """Tell a process that it doesn't take part."""
        news = refusal_for(self.state, name, process, life, reason, final)
        self.out.add(fx.Send(news, reason))

    def begin_life(self, record: Record) -> None:
        """Begin a new life, now that it is on disk."""
        state, fields = self.state, record.fields
        name, process = fields["learner"], fields["process"]
        incarnation = int(fields["incarnation"])
        old = state.roster.members.get(name)
        if old is not None and old.incarnation < incarnation:
            self._replace(old, process)
        plan_before = state.sites[name].plan if name in state.sites else None
        length_before = state.length.total(self.run)
        is_new, had_shares = name not in state.processes, bool(shares.sharing(state, self.run))
        is_new_process = state.processes.get(name) != process
        self.out.apply(record.kind, fields)
        member = state.roster.current(name, incarnation)
        if member is None:  # another process was faster
            reason = Reason(REPLACED, f"a newer process has joined as {name}")
            self._tell_refused(name, process, 0, reason)
            return
        place = f", replacing {member.in_place_of}" if member.in_place_of else ""
        self.out.note("joined", f"{name} joined{place}")
        self._let_in(member)

        # Its config and its data may change the run.
        length = state.length.total(self.run)
        if length != length_before:
            steps = state.length.in_config_steps(length, self.run)
            self.out.note("length", f"with {name}'s config and data, the run has {steps:,} steps")
        if length > length_before and state.phase == ENDED:
            self._phases.reopen(f"{name}'s config has become longer")
        if shares.sharing(state, self.run) and not had_shares:
            self.out.note("non-iid", shares.choice(state, self.run))
        is_expected = is_new and not member.in_place_of and state.num_joined <= self.settings.M
        if is_expected and shares.are_in_force(state, self.run):
            self._rounds.make_up_for_shares(state.non_iid_why)
        if member.plan is not None:
            self._warn_about_config(member, member.plan, plan_before)

        if state.phase == SUSPENDED:  # since it asked to join
            self.suspended()

        # In time for its first step.
        if is_new_process and state.phase != ENDED:
            loops.began(state, self.settings, self.run, member, self.out)
        loops.update(state, self.settings, self.run, self.out)
        scaling.update(state, self.settings, self.run, self.out)

    def _replace(self, old: Member, process: str) -> None:
        """End a life, because another process has joined under its name."""
        if old.state == LEFT and old.name not in self.state.guests:
            # Merge the old life's remaining work now, or it would be dropped. Not for a guest,
            # which could close every round early by leaving and rejoining.
            self._rounds.merge_work_of([old.name])
            self._end_leases(old, with_ordered=True)
        self.state.rivals.pop(old.name, None)
        reason = self._end(old, REPLACED, f"process {process} joined under its name")
        self._tell_refused(old.name, old.process, old.incarnation, reason)
        self.out.add(fx.Close(old.name, old.process, reason))

    def _end_leases(self, member: Member, with_ordered: bool = False) -> None:
        """End the leases whose work is in every fragment, or will be after the ordered merges."""
        book, life, steps = self.state.leases, member.incarnation, []
        if not book.held_by(life):
            return
        for fragment in self.state.fragments:
            merging = fragment.merge.terms if fragment.merge and with_ordered else ()
            at_steps = [
                term.pseudo_gradient.at_step
                for term in merging
                if term.pseudo_gradient.id.incarnation == life
            ]
            steps.append(max([member.through_steps.get(fragment.number, 0), *at_steps]))
        for lease in book.merged_by(life, min(steps)):
            reason = Reason("read", f"lease {lease.number} is merged into every fragment")
            self.out.record("read", fields_of(lease), reason, wait=False)

    def _warn_about_config(self, member: Member, plan: Plan, before: Plan | None) -> None:
        """Warn if a new member's config differs from the other sites', or from its earlier one."""
        disagreement = self.state.disagreement()
        change = difference({"now": plan.job, "before": before.job}) if before else ""
        if disagreement:
            for anybody in self.state.roster.everybody():
                anybody.warning = disagreement
        elif change:
            member.warning = f"its config has changed: {change}"
        self.out.notify(self.state.roster.members)

    def _let_in(self, member: Member) -> None:
        """Tell a process that it has joined. It may have been told before."""
        member.heard_s = self.state.now_s
        self.out.notify([member.name])
        if self.came_back(member):
            self._rounds.presence_changed(member)
            self._rounds.close_and_call()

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
            # Everybody was away. That time doesn't count against anyone.
            self.state.held_since_s = NEVER
            members = self.state.roster.members.values()
            silent_s = self.state.now_s - max(other.since_s for other in members)
            for other in members:
                if other.state == AWAY:
                    self._life_ends_later(other, other.since_s + silent_s)
        self.state.roster.connect(member, self.state.now_s, self.settings)
        return True

    def went_away(self, member: Member, why: str) -> None:
        """A learner is disconnected or silent. It keeps its place for `max_away_s`."""
        member.was_away = True
        self._life_ends_later(member, self.state.now_s)
        text = f"away ({why}); holding its place for {self.run.max_away_s:g} s"
        self.out.note("away", f"{member.name} is {text}")
        self._rounds.presence_changed(member)

    def _life_ends_later(self, member: Member, since_s: float) -> None:
        member.since_s = since_s
        end_s = member.since_s + self.run.max_away_s
        heapq.heappush(self.state.life_ends, (end_s, member.incarnation, member.name))

    def disconnected(self, event: ev.Disconnected) -> None:
        """A learner lost its connection. If it has left, that doesn't matter."""
        member = self.state.roster.present(event.learner)
        if member is None or member.process != event.process:
            return
        was = member.state
        self.state.roster.disconnect(member)
        if was != AWAY:
            self.went_away(member, event.why)
            self._rounds.close_and_call()

    # ------------------------------------------------------------ the end of a life

    def leave(self, member: Member) -> None:
        """A learner leaves on purpose. Its remaining work may still be merged."""
        why = member.said.leaving
        if member.name in self.state.guests:  # or it could pass for Atoll's own advice
            why = 'the guest wrote "{}"'.format(why[:LONGEST_QUOTE].replace('"', "'"))
        # Non-IID data is still needed, even if its site thinks that it is done.
        has_share = shares.are_in_force(self.state, self.run) and member.name in self.state.sites
        is_missed = not member.said.is_done or (has_share and self.state.phase == TRAINING)
        self._depart(member, LEFT, why, self.state.now_s, missing=why if is_missed else "")
        if member.said.is_done and self.state.length.ends_with_loops(self.run):
            self._record_end(member.name, self._steps_due_of(member), is_confirmed=False)
        self._life_ends_later(member, self.state.now_s)
        staying = [other.name for other in self.state.roster.everybody()]
        if not self.state.has_trusted(staying):  # there won't be another round
            self._rounds.merge_work_of(self.state.roster.names(LEFT))
        self.release_settled()

    def _steps_due_of(self, member: Member) -> int:
        """A script may overwrite its weights after its loop, as with an EMA, and then can't send
        its last round. If only the loop's end shows its length, that round isn't part of it.
        """
        if member.plan is not None and member.plan.job.total_steps:
            return member.own_steps
        sent = min(progress.sent_step(member, fragment) for fragment in self.state.fragments)
        return member.own_steps - min(max(0, member.step - sent), self.settings.H)

    def finished(self, name: str, steps: int) -> None:
        """A site's loop has ended by itself, and not by an error."""
        state, member = self.state, self.state.roster.present(name)
        if member is not None and member.state != AWAY:  # its goodbye may be on its way
            self.out.refuse(name, "still_here", f"{name} hasn't left the run yet")
            return
        if member is not None and state.phase != ENDED:  # its goodbye was lost
            self._lose(member, "its loop has ended")
        self._record_end(name, steps, is_confirmed=True)

    def _record_end(self, name: str, steps: int, is_confirmed: bool) -> None:
        state, seat = self.state, self.state.seats.of(name)
        if seat is None or name not in state.sites or state.phase not in (INITIAL, TRAINING):
            return
        has_same_end = seat.end is None or seat.end.is_confirmed or not is_confirmed
        if state.sites[name].has_finished and has_same_end:
            return
        if not state.length.ends_with_loops(self.run):
            end = LoopEnd(0.0, 0, self._is_early(seat.plan, steps), is_confirmed=True)
        else:
            end = loops.end_of(state, name, steps, is_confirmed)
            # A seat's first end says how long its loop is, unless this one shows it to be early.
            if seat.end is not None and (end.is_early or not seat.end.is_early):
                end = replace(seat.end, is_confirmed=seat.end.is_confirmed or is_confirmed)
        fields = {"learner": name, "end": json.dumps(asdict(end))}
        if shares.are_in_force(state, self.run):
            fields["is_needed"] = "yes"
        self.out.record("finished", fields, Reason("finished", f"{name}'s loop has ended"), False)

    def _is_early(self, plan: Plan, steps: int) -> bool:
        """Whether a trainer has decided to stop, as with early stopping. A loop that has only run
        out of steps hasn't. Nor has a trainer that saw no gain because the model was held.
        """
        own_lengths = plan.job.total_steps, plan.assignment.steps
        has_run_out = steps in own_lengths or plan.job.steps_done + steps in own_lengths
        is_held = any(map(self._holds_model, shares.absent(self.state, self.settings, self.run)))
        return all(own_lengths) and not (plan.job.ends_itself or has_run_out or is_held)

    def _holds_model(self, absent: str) -> bool:
        """Sites that stop early together don't hold the model for each other."""
        missing, seat = self.state.missing.get(absent), self.state.seats.of(absent)
        has_ended = missing is not None and missing.is_done and not missing.has_given_up
        return not has_ended or (
            seat is not None and seat.end is not None and not seat.end.is_early
        )

    def listed(self, event: ev.Listed) -> None:
        """`atoll up` is starting these sites."""
        fields = {"sites": " ".join(event.sites)}
        if event.has_own_data:
            fields["has_own_data"] = "yes"
        if spare := loops.spare(self.state, self.settings, self.run, event.sites):
            fields["spare"] = " ".join(spare)
        self.out.record("listed", fields, Reason("listed", "the sites are starting"), wait=False)
        self._phases.resume(may_have_ended=event.continues)

    def _lose(self, member: Member, why: str) -> None:
        """End the life of a learner that is away. If it was sending its last work, as on a spot
        machine that is being reclaimed, what has arrived is still merged.
        """
        code = LEFT if member.has_stopped else LOST
        member.said = replace(member.said, is_done=False)
        self._depart(member, code, why, member.since_s, missing=LOST_LINK)
        if code == LEFT:
            self._life_ends_later(member, self.state.now_s)
            self.release_settled()

    def _depart(self, member: Member, code: str, why: str, since_s: float, missing: str) -> None:
        """End a life without starting a new one. If the site is expected back, `missing` says why
        it is missing.
        """
        reason = self._end(member, code, why)
        if code == LOST:
            self.out.add(fx.Close(member.name, member.process, reason))
        fields = {
            "learner": member.name,
            "incarnation": str(member.incarnation),
            "code": code,
            "tokens": str(member.tokens),
            "missing": missing,
            "since_s": str(since_s),
            "heir": self._heir_of(member, since_s) if code == LOST else "",
            "step": str(member.step),
        }
        if code == LEFT and member.said.is_done:
            fields["is_done"] = "yes"
        self.out.record("departed", fields, reason, wait=False)
        if code == LEFT:
            progress.recount(self.state, self.settings, self.run, member)
        self._rounds.recount()
        self._rounds.close_and_call()

    def _heir_of(self, lost: Member, since_s: float) -> str:
        """The site that replaces a lost one, if any: a new site that joined while it was away."""
        for candidate in self.state.roster.everybody():
            is_free = candidate.came_s > since_s and not candidate.in_place_of
            if is_free and self.state.may_replace(candidate.name, lost.name):
                self.out.note("heir", f"{candidate.name} replaces {lost.name}")
                return candidate.name
        return ""

    def retire(self, name: str) -> None:
        """Stop expecting a site that is away or missing."""
        state, member = self.state, self.state.roster.present(name)
        if member is not None and member.state != AWAY:
            text = f"{name} is still connected: stop it first, or throw it out with --revoke"
            self.out.refuse(name, "still_here", text)
        elif member is None and name not in state.missing and not state.seats.of(name):
            who = ", ".join([*state.missing, *state.roster.names(AWAY)]) or "nobody"
            self.out.refuse(
                name, "not_missing", f"no missing site is named {name!r}. Missing: {who}"
            )
        else:
            why = "it was retired"
            if member is not None:
                self._depart(member, LOST, why, member.since_s, missing=why)
            self.out.record("retired", {"learner": name}, Reason("retired", why), wait=True)

    def gave_up(self, name: str) -> None:
        """A site stays missing, but isn't expected back."""
        state, member = self.state, self.state.roster.present(name)
        if state.phase in (ENDED, SUSPENDED):
            return
        if member is not None:
            self._depart(member, LOST, GAVE_UP, state.now_s, missing=GAVE_UP)
        fields = {"learner": name, "since_s": str(state.now_s)}
        self.out.record("gave_up", fields, Reason("gave_up", GAVE_UP), wait=False)

    def _end(self, member: Member, code: str, why: str) -> Reason:
        """End a life. Its work is dropped, unless the learner left on purpose."""
        name, incarnation = member.name, member.incarnation
        reason = Reason(code, f"{name} {ENDED_BY[code]}: {why}")
        if code != LEFT:
            self._rounds.drop_pseudo_gradients_of(name, code, f"the site {ENDED_BY[code]}: {why}")
        if incarnation == self.state.initialiser_life:
            self._phases.no_initialiser()
        self.out.add(fx.Note(reason))
        return reason

    def release_settled(self) -> None:
        """End the leases that are done. Forget learners that have left, and have no work here."""
        state = self.state
        for member in state.roster.members.values():
            self._end_leases(member)
        for name in state.roster.names(LEFT):
            if not any(fragment.pseudo_gradients_of(name) for fragment in state.fragments):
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
            if state.now_s < member.since_s + max_away_s:
                continue  # it came back and went away again, so it has a later heap entry
            if member.state == LEFT:
                # Its remaining work is still waiting for a merge, but others may have its data now.
                state.leases.give_back(incarnation)
            elif member.state == AWAY and (state.roster.is_anybody_here or state.phase == ENDED):
                self._lose(member, f"it was away for {max_away_s:g} s")
            elif member.state == AWAY:
                heapq.heappush(state.life_ends, (state.now_s + max_away_s, incarnation, name))

    def restarted(self) -> None:
        """The syncer restarted: everybody is away, and gets the full `max_away_s`."""
        self.state.life_ends.clear()
        self.state.asking.clear()
        self.state.unmerged = 0.0
        for member in self.state.roster.members.values():
            member.unmerged = 0.0
            member.began_s = -NEVER  # we don't know how long the syncer was down
            member.timed_s = NEVER
            if member.state != LEFT:
                self.state.roster.disconnect(member)
            member.was_away = True
            self._life_ends_later(member, self.state.now_s)
        lives = {member.incarnation for member in self.state.roster.members.values()}
        for incarnation in list(self.state.leases.by_life):
            if incarnation not in lives:
                self.state.leases.give_back(incarnation)
