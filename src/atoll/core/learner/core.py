"""`LearnerCore`, the state machine that makes all decisions of one learner (one site's training).

    event -> handle(now_s, event) -> effects        one timer at next_deadline_s()

The core does no I/O and sees no tensors: `atoll/learner/driver.py` gives it events and carries out
its effects. The syncer's counterpart is `core/syncer/core.py`.

The training loop must never wait for the syncer, the network or this core. So the core only leaves
orders, and the loop carries them out at its next *boundary*, the moment between two steps. An order
is a *cut* (copy a fragment of the model, to make a pseudo-gradient) or an *install* (apply a newly
merged version of a fragment). Here is one round as a learner sees it, with the code involved:

    step 40  done: tell the syncer                                  `_on_boundary`, `reports.py`
    step 41  the syncer asks for fragment 3: order a cut            `news.py`, `cuts.py`
             the loop cuts: upload pseudo-gradient 17               `uploads.py`
    step 43  version 8 is out, and contains number 17: download it  `downloads.py`
    step 44  version 8 has arrived: order the install               `installs.py`
             the loop installs it, and keeps what steps             `install_rule.py`
             42 to 44 changed in this fragment

This file passes each event to the part that handles it, and then orders whatever has become
possible (`_proceed`). The parts share one `LearnerState`, which has a `Holding` for each fragment:

    start.py       decides when training begins
    fragments.py   coordinates cuts, uploads, downloads and installs
    news.py        checks and applies the syncer's messages
    reports.py     tells the syncer the learner's status
    leaving.py     stops the learner

The phases are APART (before `join`), JOINING, TRAINING, LEAVING (sending the remaining work) and
OVER. A *life* lasts from when the syncer admits the learner until it leaves or is timed out.
`state.incarnation` is the life's number, or 0 while it has none. The loop keeps training between
two lives, so the phase doesn't change.

A learner's *own weights* are those that its script has loaded. They may serve as the run's initial
weights (version 0), so `start.py` has them read and hashed, and this file orders their upload.
"""

from __future__ import annotations

import copy
import math
from typing import assert_never

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import messages as msg
from atoll.core.events import NEVER
from atoll.core.learner.fragments import LearnerFragments
from atoll.core.learner.leaving import LearnerLeaving
from atoll.core.learner.news import LearnerNews
from atoll.core.learner.reports import LearnerReporter
from atoll.core.learner.start import LearnerStart
from atoll.core.learner.state import (
    APART,
    JOINING,
    LEAVING,
    OVER,
    READING,
    TRAINING,
    UNREAD,
    UNUSED,
    Holding,
    LearnerState,
)
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings
from atoll.core.troubles import REPORTED_BY_LEARNER, sentence

RESEND_INITIAL_S = 120.0
"""If the syncer still asks for the initial weights this long after they were sent, resend them."""
MAX_NON_FINITE = 3
"""After this many pseudo-gradients in a row with infinite or NaN values, the learner gives up."""
CONNECT = fx.Connect(Reason("apart", "no connection to the syncer"))


class LearnerCore:
    """Makes one learner's decisions. `handle` receives every event, in order."""

    def __init__(
        self, settings: ProtocolSettings, name: str, layout: str, state: LearnerState | None = None
    ):
        self.settings = settings
        self.layout = layout
        """The fingerprint of the model's fragments, which the syncer compares with the run's."""
        self.state = state or LearnerState(name, holdings=[Holding(p) for p in range(settings.P)])
        self._out = fx.Outbox()
        self._fragments = LearnerFragments(settings, self.state, self._out)
        self._start = LearnerStart(settings, self.state, self._out)
        self._reporter = LearnerReporter(layout, self.state, self._out, self._fragments)
        self._leaving = LearnerLeaving(self.state, self._out, self._fragments, self._reporter)
        self._news = LearnerNews(
            self.state, self._out, self._fragments, self._reporter, self._leaving
        )

    # ------------------------------------------------------------ called by the driver

    def handle(self, now_s: float, event: ev.LearnerEvent) -> list[fx.Effect]:
        """Process one event and return the effects to carry out."""
        assert math.isfinite(now_s), "the driver's clock must be finite"
        state = self.state
        state.now_s = max(state.now_s, now_s)
        self._out.begin()
        self._reporter.is_due = False  # any handler may set this, to have one report sent below
        if state.phase == OVER:
            self._ignore_event("over", "this learner has stopped")
        else:
            self._dispatch(event)
            if not self._out.refused:  # a refused event is ignored, and has changed nothing
                if self._reporter.is_due:
                    self._reporter.send()
                self._proceed()
        return self._out.effects

    def _proceed(self) -> None:
        """After every event: order what is possible now, and change the phase if it is time."""
        state = self.state
        if state.phase == LEAVING and not state.incarnation:
            # Its life is over, so the syncer takes no more work.
            self._leaving.leave(state.leave_why)
        if state.phase == OVER:
            return
        if not state.incarnation:  # until it is admitted, only the end of the run matters
            if state.ended_why:  # why the run has ended; empty while it goes on
                self._leaving.end_with_run()
            return
        self._start.proceed()
        if state.phase == JOINING and self._start.may_train():
            state.enter(TRAINING)
            self._out.add(fx.Joined(Reason("joined", f"life {state.incarnation} begins")))
        self._fragments.proceed()
        self._order_initial_upload()
        if state.num_non_finite >= MAX_NON_FINITE:
            self._leaving.fail_as_non_finite()
        elif state.phase == LEAVING and self._fragments.has_sent_everything:
            self._leaving.leave(state.leave_why)
        elif state.ended_why:
            self._leaving.end_with_run()

    def _order_initial_upload(self) -> None:
        """Upload this learner's weights as the run's version 0, if the syncer asks for them."""
        state, num_fragments, num_sites = self.state, self.settings.P, self.settings.M
        is_busy = state.is_sending_initial or state.own_weights.status == READING
        if not state.is_asked_for_initial or is_busy or state.now_s < state.resend_initial_at_s:
            return
        state.is_sending_initial = True
        # Other learners may be uploading too, so each starts at a different fragment. The first
        # lives of a run are numbered from 1: with 2 sites and 8 fragments, they start at 0 and 4.
        first = (state.incarnation - 1) * num_fragments // num_sites
        fragments = tuple((first + offset) % num_fragments for offset in range(num_fragments))
        reason = Reason("initialise", "the syncer asked for them")
        # Once the own weights have been read, they have a digest and a copy as version 0. The
        # upload then uses that copy, because the loop may have changed the model since.
        are_installed = bool(state.own_weights.digest)
        self._out.add(fx.UploadInitial(reason, fragments, are_installed))

    def next_deadline_s(self) -> float:
        """When to send a `Tick`; infinity means never."""
        state = self.state
        if state.phase in (APART, OVER):
            return NEVER
        due_s = min(state.beat_at_s, state.leave_at_s)  # the heartbeat, or the limit for leaving
        wait_ends_s = (
            state.settle_at_s,  # a leaving learner waits to hear whether its uploads were merged
            state.end_at_s,  # after the run's end, it waits for the final model to download
        )
        for at_s in wait_ends_s:
            if state.now_s < at_s:  # these are never cleared, and a past deadline would busy-loop
                due_s = min(due_s, at_s)
        return min(due_s, self._fragments.next_deadline_s(), self._start.next_deadline_s())

    def snapshot(self) -> LearnerState:
        """A copy of the core's state."""
        return copy.deepcopy(self.state)

    @classmethod
    def restore(cls, settings: ProtocolSettings, layout: str, state: LearnerState) -> LearnerCore:
        """A core that continues from a snapshot."""
        return cls(settings, state.name, layout, copy.deepcopy(state))

    # ------------------------------------------------------------ dispatching events

    def _dispatch(self, event: ev.LearnerEvent) -> None:
        state = self.state
        match event:
            case ev.StepBoundary():
                self._on_boundary(event)
            case msg.News():
                self._news.on_news(event)
            case ev.Uploaded():
                self._fragments.uploads.uploaded(event)
            case ev.UploadFailed():
                self._fragments.uploads.upload_failed(event)
            case ev.Fetched():
                self._fragments.downloads.fetched(event)
                # While downloads make progress, the learner keeps waiting for the final model.
                if not self._out.refused:
                    self._leaving.extend_end_deadline()
            case ev.FetchFailed():
                self._fragments.downloads.fetch_failed(event)
                if event.has_progressed:
                    self._leaving.extend_end_deadline()
            case ev.Tick():
                self._tick()
            case ev.JoinAsked() if state.phase != APART:
                self._ignore_event("unasked", "already joining")
            case ev.JoinAsked():
                self._on_join_asked(event)
            case ev.LinkUp():
                if state.phase != APART and not state.linked:
                    state.linked = True
                    self._reporter.is_due = True
            case ev.LinkDown():
                if state.linked:
                    state.linked = False
                    self._out.note("link_down", f"no connection to the syncer: {event.why}")
                self._out.add(CONNECT)
            case ev.LinkMeasured():
                state.link = event
            case ev.OwnFragmentRead():
                self._start.fragment_read(event)
            case ev.OwnWeightsRead():
                self._start.all_read(event)
                self._reporter.is_due = True
            case ev.InitialUploaded():
                self._on_initial_uploaded(event)
            case ev.Busy():  # the loop pauses training, for example to evaluate
                state.busy = event.what
                self._reporter.is_due = True
            case ev.BusyOver():
                state.busy = ""
                state.stepped_s = state.now_s  # so that the pause doesn't look like a slow step
            case ev.SignOfLife():  # activity other than a step, such as a forward pass
                state.signs_of_life += 1
            case ev.Trouble():
                self._on_trouble(event)
            case ev.LeaveAsked():
                self._leaving.on_leave_asked(event)
            case _:
                assert_never(event)

    def _tick(self) -> None:
        """Handle the deadlines that have passed: retries, the heartbeat, and the time to leave."""
        state = self.state
        self._fragments.tick()
        if state.beat_at_s <= state.now_s:
            state.beat_at_s = state.now_s + self.settings.beat_s
            self._reporter.is_due = True
        if state.leave_at_s <= state.now_s:
            self._leaving.leave(f"{state.leave_why}; it ran out of time to send its remaining work")

    def _on_join_asked(self, event: ev.JoinAsked) -> None:
        """The script has called `join`: record what it has stated, and connect to the syncer."""
        state = self.state
        state.enter(JOINING)
        # These four describe the process and its job to the syncer, when asking to be admitted.
        state.process, state.plan = event.process, event.plan
        state.training, state.resumes = event.training, event.resumes
        state.own_weights.status = UNREAD if event.may_use_own else UNUSED
        state.beat_at_s = state.now_s + self.settings.beat_s
        self._out.add(CONNECT)

    def _on_initial_uploaded(self, event: ev.InitialUploaded) -> None:
        """The upload of version 0 has ended. Allow another after a pause, in case the syncer still
        asks for it: this may be the only learner that it trusts to send the weights.
        """
        state = self.state
        was_refused = bool(event.why_not)
        pause_s = self.settings.beat_s if was_refused else RESEND_INITIAL_S
        state.is_sending_initial = False
        state.resend_initial_at_s = state.now_s + pause_s
        if was_refused:
            text = f"the syncer refused the initial weights: {event.why_not}"
            self._out.note("initialise", text)

    def _ignore_event(self, code: str, sentence: str) -> None:
        """Ignore the current event, and record why."""
        self._out.refuse(self.state.name, code, sentence)

    def _on_trouble(self, event: ev.Trouble) -> None:
        """Log a link trouble when it appears and when it clears. Reports list it meanwhile."""
        if event.code not in REPORTED_BY_LEARNER:
            self._ignore_event("malformed", f"unknown trouble code {event.code!r}")
            return
        reported, text = self.state.troubles, sentence(event.code, [self.state.name])
        if event.is_there and event.code not in reported:
            reported.append(event.code)
            self._out.note(event.code, text)
        elif not event.is_there and event.code in reported:
            reported.remove(event.code)
            self._out.note("mended", f"resolved: {text}")

    def _stop_at_expected_end(self) -> None:
        """Without a syncer, nobody else can stop the loop. The syncer's next message lifts this."""
        state, run = self.state, self.state.run
        last_step = state.loop.step + state.loop.steps_ahead
        is_trained = 0 < run.steps_left <= last_step - run.done_step
        if is_trained and not (state.linked or run.must_stop):
            state.run = run._replace(must_stop=True)
            self._out.note("finishing", "this site's part may be trained: waiting for the syncer")

    def _on_boundary(self, event: ev.StepBoundary) -> None:
        """The loop is between two steps: record its counters and the orders it carried out."""
        state, previous = self.state, self.state.loop
        # Counters that go backwards would corrupt the count of merged and unsent tokens, and the
        # syncer would refuse every report with a bad step time. The driver never sends either, but
        # a replay of recorded events might.
        has_good_time = math.isfinite(event.step_s) and event.step_s >= 0
        goes_backwards = event.step < previous.step or event.tokens < previous.tokens
        if goes_backwards or not has_good_time:
            self._ignore_event(
                "malformed", f"the loop's counters or step time are invalid at step {event.step}"
            )
            return
        stepped = event.step > previous.step
        # `steps_ahead` is how many more steps the loop would finish if it were told to stop now.
        # It is 0 while the loop has stopped training.
        has_resumed = previous.steps_ahead == 0 and event.steps_ahead != 0
        if stepped or has_resumed:
            state.stepped_s = state.now_s
        wants_other_data_reserve = event.ahead != previous.ahead  # unrelated to `steps_ahead`
        has_changed = (
            stepped
            or bool(event.cuts)
            or event.steps_ahead != previous.steps_ahead
            or wants_other_data_reserve
        )
        state.loop = event
        self._stop_at_expected_end()
        self._fragments.carried_out(event, stepped)
        # A learner without a life only reports to ask for one, and once per heartbeat is enough.
        self._reporter.is_due = bool(state.incarnation) and has_changed
