"""`SyncerCore` makes all of the syncer's decisions. If you are new to the core, start here.

The core has no sockets, clock or tensors. A *driver* (`syncer/driver.py`, or the simulator) passes
it events and the time, and carries out the effects that it returns:

    event -> handle(now_s, event) -> effects        one timer at next_deadline_s()

Each learner trains its own copy of the model, and the syncer owns the shared one. The model is
split into fragments, which are merged separately. Every H steps, the syncer *calls* a fragment: it
asks the learners for their *pseudo-gradients*, the changes that their training has made to it.
Example: fragment 3 is at version 7, H = 8, and learners a and b take one step per second. Both have
taken 8 steps since the last call of this fragment.

     0.0 s  a reports step 40, so fragment 3 is due             `Reports.handle`, `Schedule.pick`
            call a and b: "copy fragment 3"                     `Rounds._call`, `_send_news`
     1.8 s  a's pseudo-gradient 17 arrives. Wait for b          `_arrived`, `Rounds.arrived`
     2.1 s  b's arrives too. All are in: close the round        `Rounds._close_if_over`
            ask the driver to merge both                        effect `Merge`
     2.6 s  version 8 is computed, and on disk                  event `Merged`, `MergeResults`
            tell a and b that it includes both                  `_publish`, `_send_news`

Meanwhile a and b keep training, and other fragments are in other stages. `learner/core.py` shows
this round from a's side.

**The core has two halves.** `method/` runs rounds like this one. `workload/` knows the user's job:
its data, its length and its learning rate. This file only joins them, and passes each event on.
`method/interface.py` is all that one half knows of the other.

**Save first, then announce.** This applies to everything that learners rely on: a new version, a
learner's admission, an assignment of data, a new phase. Otherwise a syncer that is killed and
restarted could publish a version 8 that differs from the one that learners have installed. The
driver saves a version when it carries out `Merge`, and `Journal` saves the rest as *records*. After
a crash, the driver restores the last snapshot, feeds in every later log entry as `RecordRecovered`
or `MergeRecovered`, and then sends `Restarted`.

**An event is either applied in full, or is refused and changes nothing.** So all checks come first.
The exception is that even a refused pseudo-gradient shows that its learner is alive.
"""

from __future__ import annotations

import copy
import math
from typing import assert_never

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import messages as msg
from atoll.core.method.departures import Departures
from atoll.core.method.interface import Workload
from atoll.core.method.join_requests import JoinRequests
from atoll.core.method.journal import Journal
from atoll.core.method.members import Members
from atoll.core.method.merge_results import MergeResults
from atoll.core.method.news import news_for
from atoll.core.method.phases import Phases
from atoll.core.method.reports import Reports
from atoll.core.method.rounds import Rounds
from atoll.core.method.stopping import SiteStopper
from atoll.core.reasons import SUSPENDED, Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, Stop
from atoll.core.syncer.state import SyncerState, check_restored, new_state
from atoll.core.syncer.status import CoreStatus, status_of
from atoll.core.workload.workload import JobWorkload

NEWS = Reason("news", "what it has not heard yet")


class SyncerCore:
    """Makes the syncer's decisions. `handle` receives every event, in order.

    Its parts share one state, and put their effects into `_journal`, which also writes the records.
    `epoch` counts the starts of the syncer. A *life* lasts from when a learner joins until it
    leaves, and its *incarnation* is its number.
    """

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
        self._workload: Workload = JobWorkload(self.state.workload, settings, run)
        self._journal = Journal(settings, self.state, self._workload)
        self._rounds = Rounds(settings, run, self.state, self._workload, self._journal)
        self._merge_results = MergeResults(self._rounds)
        self._phases = Phases(self._rounds)
        self._departures = Departures(self._rounds, self._phases)
        self._stopper = SiteStopper(self._rounds, self._phases, self._departures)
        self._members = Members(self._rounds, self._phases, self._departures, self._stopper)
        join_requests = JoinRequests(
            self._rounds, self._phases, self._members, self._departures, self._stopper
        )
        self._reports = Reports(
            self._rounds, self._members, self._departures, self._stopper, join_requests
        )

    # ------------------------------------------------------------ the driver's side

    def handle(self, now_s: float, event: ev.SyncerEvent) -> list[fx.Effect]:
        """Process one event and return the effects to carry out."""
        assert math.isfinite(now_s), "the driver's clock must be finite"
        self.state.now_s = max(self.state.now_s, now_s)
        self._journal.begin()  # forget the effects of the previous event
        self._dispatch(event)
        # While the log is being replayed, no learner is connected and the state is out of date.
        is_replaying = isinstance(event, ev.RecordRecovered | ev.MergeRecovered)
        if not self._journal.refused and not is_replaying:
            self._phases.advance()
            self._send_news()
        return self._journal.effects

    def next_deadline_s(self) -> float:
        """When to send a `Tick`; infinity means never."""
        state = self.state
        return min(
            state.roster.next_deadline_s(),
            self._departures.next_deadline_s(),
            self._rounds.next_deadline_s(),
            state.initialise_at_s,  # when to give up on the sender of the initial weights
            self._workload.next_deadline_s(),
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
            fragment.discard_volatile()
        return state

    @classmethod
    def restore(
        cls, settings: ProtocolSettings, run: RunSettings, state: SyncerState
    ) -> SyncerCore:
        """A core that continues from a snapshot."""
        return cls(settings, run, state=copy.deepcopy(state))

    def status(self) -> CoreStatus:
        """The run's progress and what it is waiting for, for display."""
        return status_of(self.state, self.settings, self.run)

    # ------------------------------------------------------------ every event

    def _dispatch(self, event: ev.SyncerEvent) -> None:
        match event:
            case msg.LearnerReport():
                self._reports.handle(event)
            case ev.UploadArrived():
                self._arrived(event)
            case ev.OutOfMemory():
                self._rounds.make_room()  # for uploads, by dropping or merging waiting ones
                self._release_settled()
            case ev.Merged():
                self._merge_results.merged(event)
                self._release_settled()
            case ev.MergeFailed():
                self._merge_results.merge_failed(event)
                self._release_settled()
            case ev.Invited():
                self._members.on_invited(event)
            case ev.Disconnected():
                self._members.disconnected(event)
            case ev.InitialStored():
                self._merge_results.initial_stored(event)
            case ev.Persisted():
                self._persisted(event)
            case ev.Restarted():
                self._restarted(event)
            case ev.RetireAsked():  # the user says that a site won't come back
                self._departures.retire(event)
            case ev.Finished():  # a site's training loop has ended
                self._departures.finished(event)
            case ev.SitesListed():  # by `atoll up`, which is starting them
                self._members.on_sites_listed(event)
            case ev.GaveUp():  # a site has failed permanently
                self._departures.gave_up(event)
            case ev.StopAsked():
                self._phases.stop(Stop("stopped", event.why or "somebody stopped it"))
            case ev.Tick():
                self._tick()
            case ev.RecordRecovered():
                self._journal.recovered(event)
            case ev.MergeRecovered():
                self._merge_results.recovered(event)
            case _:
                assert_never(event)

    def _send_news(self) -> None:
        """Send a `News` message to each connected learner that the current event concerns.

        All messages for one event have the same sequence number, `state.next_news_number`.
        """
        state, has_sent = self.state, False
        for name in sorted(self._journal.to_notify):
            member = state.roster.present(name)
            if member is not None and member.connected:
                news = news_for(state, self.settings, self._workload, member)
                self._journal.add(fx.Send(news, NEWS))
                member.last_news_number, member.last_news_s = state.next_news_number, state.now_s
                has_sent = True
        if has_sent:
            state.next_news_number += 1

    # ------------------------------------------------------------ what the driver did

    def _arrived(self, event: ev.UploadArrived) -> None:
        """Pass an uploaded pseudo-gradient to the rounds. Its learner may have left meanwhile."""
        pseudo_gradient = event.pseudo_gradient
        member = self.state.roster.members.get(pseudo_gradient.id.learner)
        if member is None or self.state.fragment(pseudo_gradient.fragment) is None:
            text = f"pseudo-gradient {pseudo_gradient.id} of fragment {pseudo_gradient.fragment}"
            self._journal.refuse(pseudo_gradient.id.learner, "foreign", text)
            return
        if member.connected and member.incarnation == pseudo_gradient.id.incarnation:
            member.heard_s = self.state.now_s  # a sign of life, even if the upload is refused
        self._rounds.arrived(pseudo_gradient, event.defect, member)

    def _release_settled(self) -> None:
        """Release the data and the departed learners whose work has just been merged or dropped."""
        if not self._journal.refused:
            self._departures.release_settled()

    def _persisted(self, event: ev.Persisted) -> None:
        """Apply a record that has reached the disk, and announce it."""
        record = self.state.pending.pop(event.number, None)
        if record is None:  # some records are applied at once, without waiting for the disk
            return
        if record.kind == "incarnation":  # a learner joins, and may first have to replace another
            self._members.begin_life(record)
            return
        self._journal.apply(record.kind, record.fields)
        if record.kind == "phase":
            self._phases.on_phase_saved()
            if self.state.phase == SUSPENDED:
                self._stopper.stop_for_suspension()
        elif record.kind == "retired":  # the user has removed a site
            self._journal.note("retired", f"{record.fields['learner']} is retired")
        elif record.kind == "lease":  # a learner was assigned data
            self._journal.notify([record.fields["learner"]])

    def _restarted(self, event: ev.Restarted) -> None:
        """Resume the run, after the snapshot and the log have been read."""
        state = self.state
        assert event.epoch > state.epoch, "a takeover has a higher epoch"
        state.epoch = event.epoch
        self._journal.catch_up()  # apply the records that were still pending in the snapshot
        self._members.restarted()
        self._rounds.restarted()
        self._phases.restarted()
        if state.phase == SUSPENDED:  # the log may end just after that record
            self._stopper.stop_for_suspension()
        num_members = len(state.roster.everybody())
        text = f"the syncer was restarted (epoch {state.epoch}); sites expected back: {num_members}"
        self._journal.note("restarted", text)

    def _tick(self) -> None:
        """Handle everything whose deadline has passed."""
        state = self.state
        # These members have just become away (no message) or busy (no step).
        for member in state.roster.expire(state.now_s, self.settings):
            if member.state == AWAY:
                self._members.went_away(member, f"silent for {self.settings.silence_s:g} s")
            else:
                self._journal.note("busy", f"{member.name} is busy")
                self._rounds.presence_changed(member)
        self._departures.check_timeouts()
        self._phases.initialisers.tick()  # give up on a late sender of the initial weights
        self._rounds.tick()
