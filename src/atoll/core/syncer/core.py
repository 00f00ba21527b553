"""SyncerCore: all decisions of the syncer. If you are new to the core, start here.

    event -> handle(now_s, event) -> effects        one timer at next_deadline_s()

Each learner trains its own copy of the model, and the syncer holds the shared one. The model is
split into fragments, which are merged one at a time. Example: fragment 3 is at version 7, H = 8,
and learners a and b take one step per second. Both have taken 8 steps since the last call of this
fragment.

     0.0 s  a reports step 40, so fragment 3 is due             `_on_report`, `Schedule.pick`
            call a and b: "copy fragment 3"                     `Rounds._call`, `_send_news`
     1.8 s  a's pseudo-gradient 17 arrives. Wait for b          `_arrived`, `Rounds.arrived`
     2.1 s  b's arrives too. All are in: close the round        `_close_if_over`, `_close`
            ask the driver to merge both                        effect `Merge`
     2.6 s  version 8 is computed, and on disk                  event `Merged`, `Rounds.merged`
            tell a and b that it includes both                  `_publish`, `_send_news`

Meanwhile a and b keep training, and other fragments are in other stages. `learner/core.py` shows
this round from a's side.

**The parts of the core**, each explained in its file:

    rounds.py    rounds as above        with schedule.py (what is due), quorum.py (who is awaited),
                                        admission.py (what is merged), weights.py (its weight)
    timing.py    how long a round is    with intervals.py (what the links need)
    members.py   who takes part         with roster.py (who is live, busy or away), guests.py (whose
                                        claims are trusted)
    shares.py    whose data counts      with iid.py (whether the sites' data is IID)
    scaling.py   the learning rate
    phases.py    from start to end      with progress.py (how far it is), ending.py (the last work)
    length.py    how long the run is    with loops.py (if plain loops decide that)
    verdict.py   when and how it ends   with ledger.py (the count), stalls.py (sites that hang)
    seats.py     who trains on what     with leases.py (batches), slices.py (slices of batches)
    check.py     what the models received
    news.py      what learners are told

They share one state (`state.py`).

**Save first, then announce.** This applies to everything that others rely on: a version, a new
life, a lease, a phase. Otherwise a syncer that is killed and restarted could publish a version 8
that differs from the one that learners have installed. `journal.py` saves everything except
versions, which the driver writes when it carries out `Merge`. After a crash the driver restores the
last snapshot, feeds in every later record as `RecordRecovered` or `MergeRecovered`, and then
`Restarted`.

**An event is either applied in full, or is refused and changes nothing.** So all checks come first.
Even a refused pseudo-gradient shows that its learner is alive, though.
"""

from __future__ import annotations

import copy
import math
from typing import assert_never

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import messages as msg
from atoll.core.events import NEVER
from atoll.core.method import intervals, stalls
from atoll.core.method.journal import Journal
from atoll.core.method.members import Members
from atoll.core.method.news import news_for
from atoll.core.method.phases import Phases
from atoll.core.method.roster import AWAY, LIVE, Member
from atoll.core.method.rounds import Rounds
from atoll.core.method.state import FINISHING, Stop, SyncerState, check_restored, new_state
from atoll.core.method.weights import BEYOND_COUNT, BEYOND_TIME_S, MAX_PSEUDO_GRADIENTS, MIN_STEP_S
from atoll.core.reasons import ENDED, SUSPENDED, Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.syncer.status import CoreStatus, status_of
from atoll.core.workload import learning_rate as scaling
from atoll.core.workload import loops, progress, shares, verdict
from atoll.core.workload.leases import MOST_AHEAD, fields_of

NEWS = Reason("news", "what it has not heard yet")
MOST_STEPS_AHEAD = 2


class SyncerCore:
    """Makes the syncer's decisions. `handle` receives every event, in order."""

    def __init__(
        self,
        settings: ProtocolSettings,
        run: RunSettings,
        epoch: int = 1,
        state: SyncerState | None = None,
    ):
        assert len(run.fragment_sizes) in (0, settings.P), "a size for each fragment, or none"
        if state is not None:
            check_restored(settings, run, state)
        self.settings = settings
        self.run = run
        self.state = state or new_state(settings, run, epoch)
        self._out = out = Journal(settings, self.state)
        self._rounds = Rounds(settings, run, self.state, out)
        self._phases = Phases(self._rounds)
        self._members = Members(self._rounds, self._phases)

    # ------------------------------------------------------------ the driver's side

    def handle(self, now_s: float, event: ev.SyncerEvent) -> list[fx.Effect]:
        """Process one event and return the effects to carry out."""
        assert math.isfinite(now_s), "the driver's clock must be finite"
        self.state.now_s = max(self.state.now_s, now_s)
        self._out.begin()
        self._dispatch(event)
        # While the log is being replayed, no learner is connected and the state is out of date.
        is_reading_back = isinstance(event, ev.RecordRecovered | ev.MergeRecovered)
        if not self._out.refused and not is_reading_back:
            self._phases.advance()
            self._send_news()
        return self._out.effects

    def next_deadline_s(self) -> float:
        """When to send a `Tick`; infinity means never."""
        state = self.state
        life_end_s = state.life_ends[0][0] if state.life_ends else NEVER
        return min(
            state.roster.next_deadline_s(),
            life_end_s,
            self._rounds.next_deadline_s(),
            state.initialise_at_s,
            verdict.next_deadline_s(state, self.run),
        )

    def snapshot(self) -> SyncerState:
        """A copy of the core's state."""
        return copy.deepcopy(self.state)

    def durable(self) -> SyncerState:
        """A snapshot for crash recovery. It omits open rounds, running merges and waiting
        pseudo-gradients.
        """
        state = self.snapshot()
        for fragment in state.fragments:
            fragment.give_up()
        return state

    @classmethod
    def restore(
        cls, settings: ProtocolSettings, run: RunSettings, state: SyncerState
    ) -> SyncerCore:
        """A core that continues from a snapshot."""
        return cls(settings, run, state=copy.deepcopy(state))

    def status(self) -> CoreStatus:
        """The run's human-readable status."""
        return status_of(self.state, self.settings, self.run)

    # ------------------------------------------------------------ every event

    def _dispatch(self, event: ev.SyncerEvent) -> None:
        state = self.state
        match event:
            case msg.Standing():
                self._on_report(event)
            case ev.Arrived():
                self._arrived(event)
            case ev.OutOfMemory():
                self._rounds.make_room()
                self._settle()
            case ev.Merged():
                self._rounds.merged(event)
                self._settle()
            case ev.MergeFailed():
                self._rounds.merge_failed(event)
                self._settle()
            case ev.Invited():
                self._members.invited(event)
            case ev.Disconnected():
                self._members.disconnected(event)
            case ev.InitialStored():
                fragment = state.fragment(event.fragment)
                if fragment is None:
                    self._out.refuse("driver", "unasked", f"there is no fragment {event.fragment}")
                    return
                self._rounds.initial_stored(fragment, event.digest)
                for site in state.sites.values():
                    site.clocks.unmerged_s = 0.0
                if state.initialise_at_s < NEVER:  # more time for the other fragments
                    state.initialise_at_s = state.now_s + self.run.fragment_s
            case ev.Persisted():
                self._persisted(event)
            case ev.Restarted():
                self._restarted(event)
            case ev.RetireAsked():
                self._members.retire(event.learner)
            case ev.Finished():
                self._members.finished(event.learner, event.steps)
            case ev.Listed():
                self._members.listed(event)
            case ev.GaveUp():
                self._members.gave_up(event.learner)
            case ev.StopAsked():
                self._phases.stop(Stop("stopped", event.why or "somebody stopped it"))
            case ev.Tick():
                self._tick()
            case ev.RecordRecovered():
                self._out.recovered(event)
            case ev.MergeRecovered():
                self._rounds.recovered(event)
            case _:
                assert_never(event)

    # ------------------------------------------------------------ what learners say, and hear

    def _on_report(self, said: msg.Standing) -> None:
        """A learner reports. This is by far the most frequent event."""
        if wrong := self._what_is_wrong(said):
            self._out.refuse(said.learner, "malformed", wrong)
            return
        if self._members.saw_newer_copy(said):
            return
        state, now_s = self.state, self.state.now_s
        member = state.roster.current(said.learner, said.incarnation)
        if member is None or member.process != said.process:
            self._members.wants_to_join(said)
            return
        member.heard_s = now_s
        is_back = self._members.came_back(member)
        is_newer = said.number > member.said.number
        stepped = is_newer and said.step > member.step and said.tokens >= member.tokens
        is_first_step, had_stopped = stepped and not member.step, member.has_stopped
        if is_newer:  # an older report only shows that the learner is alive
            member.said = said
        # Update the learner's counts first, or rounds would expect too few tokens from it.
        if stepped:
            self._count_step(member)
        elif member.has_stopped:
            state.count_tokens(member, said.tokens, said.step)
        presence_changed = is_back
        if is_newer:
            presence_changed |= self._update_busy(member)
        if presence_changed or is_first_step:
            self._rounds.presence_changed(member)
        progress.recount(state, self.settings, self.run, member)
        is_due = False
        if stepped:
            is_due = state.schedule.report(member.name, said.step)
        if now_s >= state.scaled_s + scaling.EVERY_S:
            loops.update(state, self.settings, self.run, self._out)
            scaling.update(state, self.settings, self.run, self._out)
        may_be_free = intervals.update(state, self.settings, self.run, self._out)
        if presence_changed:
            self._rounds.close_and_call()
        elif is_due or may_be_free:
            self._rounds.call_due()
        if is_newer:
            self._grant_leases(member)
            self._record_seat(member)
            self._rounds.check_pseudo_gradients(member)
        # If the learner hasn't acknowledged the latest news within a beat, resend the news.
        # After a step it also needs the run's progress, for its learning rate.
        is_unheard = member.heard(state.epoch) < member.told
        is_due_news = (is_unheard or stepped) and now_s >= member.told_s + self.settings.beat_s
        if is_back or is_due_news or member.has_stopped != had_stopped:
            self._out.notify([member.name])
        if is_newer:
            self._members.check_batches(member)
        if is_newer and member.name in state.sites and not said.leaving:
            stalls.note_report(state, self.settings, member, stepped)
            self._members.check_stall(member)
        if is_newer and said.leaving and state.roster.present(member.name):
            self._members.leave(member)

    def _count_step(self, member: Member) -> None:
        """Take the counts and the loss from a learner's newest report."""
        state, said = self.state, member.said
        state.count_tokens(member, said.tokens, said.step)
        num_steps = said.step - member.step
        member.step, member.step_s, member.stepped_s = said.step, said.step_s, state.now_s
        loops.note_report(state, self.run, member)
        site = state.sites.get(member.name)  # guests have none
        if site is not None and said.step_s:
            site.timed_work += num_steps * progress.step_worth(state, self.run, member)
            site.timed_s += num_steps * said.step_s
        if site is not None and "loss" in said.figures:
            site.losses.add(said.figures["loss"])
            if shares.is_open(state, self.run):
                site.signs.add_loss(said.figures["loss"], state.lowest_loss)

    def _what_is_wrong(self, said: msg.Standing) -> str:
        """What is wrong with a report, if anything."""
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
            if (pseudo_gradient.id.learner, pseudo_gradient.id.incarnation) != (
                said.learner,
                said.incarnation,
            ):
                return f"{pseudo_gradient.id} is not a pseudo-gradient of this life"
        return ""

    def _update_busy(self, member: Member) -> bool:
        """Update whether a learner is busy. Returns whether that changed."""
        said, roster = member.said, self.state.roster
        if said.busy:
            changed = roster.busy(member)
        else:
            changed = roster.idle(member, self.state.now_s, said.step_age_s, self.settings)
        if changed and member.state == LIVE:
            self._out.note("steps_again", f"{member.name} is training again")
        elif changed:
            doing = f": {said.busy}" if said.busy else ""
            self._out.note("busy", f"{member.name} is busy{doing}")
        return changed

    def _send_news(self) -> None:
        """Send news to all learners that this event concerns."""
        state, has_told = self.state, False
        for name in sorted(self._out.to_notify):
            member = state.roster.present(name)
            if member is not None and member.connected:
                news = news_for(state, self.settings, self.run, member)
                self._out.add(fx.Send(news, NEWS))
                member.told, member.told_s = state.number, state.now_s
                has_told = True
        if has_told:
            state.number += 1

    # ------------------------------------------------------------ who trains on what

    def _grant_leases(self, member: Member) -> None:
        """Grant leases until the learner has its reserve. It hears of each once that is on disk."""
        state, said, life = self.state, member.said, member.incarnation
        state.leases.begin(life, said.lease, said.step)
        if state.phase in (FINISHING, ENDED) or not state.has_leases_for(member, self.run):
            return
        reserve = [lease for lease in state.leases.held_by(life) if not lease.is_begun]
        for _ in range(min(said.ahead, MOST_AHEAD) - len(reserve)):
            span = state.leases.span_for(member.plan)
            readers = [other for other in state.trusted() if state.has_leases_for(other, self.run)]
            is_finest = all(span <= state.leases.span_for(other.plan) for other in readers)
            lease = state.leases.grant(life, span, takes_rests=is_finest)
            fields = {
                "lease": str(lease.number),
                **fields_of(lease),
                "learner": member.name,
                "incarnation": str(life),
            }
            reason = Reason("lease", f"lease {lease.number} for {member.name}")
            self._out.record("lease", fields, reason, wait=True)

    def _record_seat(self, member: Member) -> None:
        """Write down how far a site has read in its stream: now and then, and when it stops."""
        site, row = self.state.sites.get(member.name), member.said.received.stream_row
        is_due = member.step >= member.seated_step + self.settings.H
        if site is None or row in (0, self.state.seats.rows.get(site.seat)):
            return
        if is_due or member.has_stopped or member.said.leaving:
            member.seated_step = member.step
            reason = Reason("seat", f"{member.name} has read {row} rows of its stream")
            self._out.record("seat", {"seat": str(site.seat), "row": str(row)}, reason, wait=False)

    # ------------------------------------------------------------ what the driver did

    def _arrived(self, event: ev.Arrived) -> None:
        """A pseudo-gradient has arrived, perhaps after its learner left."""
        pseudo_gradient = event.pseudo_gradient
        member = self.state.roster.members.get(pseudo_gradient.id.learner)
        if member is None or self.state.fragment(pseudo_gradient.fragment) is None:
            text = f"pseudo-gradient {pseudo_gradient.id} of fragment {pseudo_gradient.fragment}"
            self._out.refuse(pseudo_gradient.id.learner, "foreign", text)
            return
        if member.connected and member.incarnation == pseudo_gradient.id.incarnation:
            member.heard_s = self.state.now_s
        self._rounds.arrived(pseudo_gradient, event.defect, member)

    def _settle(self) -> None:
        """Pseudo-gradients have been merged or dropped."""
        if not self._out.refused:
            self._members.release_settled()

    def _persisted(self, event: ev.Persisted) -> None:
        record = self.state.pending.pop(event.number, None)  # None if nobody waited for it
        if record is None:
            return
        if record.kind == "incarnation":  # the old life must end before this is applied
            self._members.begin_life(record)
            return
        self._out.apply(record.kind, record.fields)
        if record.kind == "phase":
            self._phases.entered()
            if self.state.phase == SUSPENDED:
                self._members.suspended()
        elif record.kind == "retired":
            self._out.note("retired", f"{record.fields['learner']} is retired")
        elif record.kind == "lease":
            self._out.notify([record.fields["learner"]])

    def _restarted(self, event: ev.Restarted) -> None:
        state = self.state
        assert event.epoch > state.epoch, "a takeover has a higher epoch"
        state.epoch = event.epoch
        self._out.catch_up()
        self._members.restarted()
        self._rounds.restarted()
        self._phases.restarted()
        if state.phase == SUSPENDED:  # the log may end just after that record
            self._members.suspended()
        num_members = len(state.roster.everybody())
        text = f"the syncer was restarted (epoch {state.epoch}); sites expected back: {num_members}"
        self._out.note("restarted", text)

    def _tick(self) -> None:
        state = self.state
        for member in state.roster.expire(state.now_s, self.settings):
            if member.state == AWAY:
                self._members.went_away(member, f"silent for {self.settings.silence_s:g} s")
            else:
                self._out.note("busy", f"{member.name} is busy")
                self._rounds.presence_changed(member)
        self._members.end_lives()
        self._phases.tick()
        self._rounds.tick()
