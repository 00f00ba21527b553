"""`LearnerCore`, the state machine that makes all decisions of one learner (one site's training).

    event -> handle(now_s, event) -> effects        one timer at next_deadline_s()

The core does no I/O and sees no tensors: `atoll/learner/driver.py` gives it events and carries out
its effects. The syncer's counterpart is `core/syncer/core.py`; read that first.

The training loop must never wait for the syncer, the network or this core. So the core only leaves
orders, and the loop carries them out at its next *boundary*, the moment between two steps. An order
is a *cut* (copy a fragment of the model, to make a pseudo-gradient) or an *install* (apply a newly
merged version of a fragment). Here is the example round from `core/syncer/core.py` as learner a
sees it, with the code involved:

    step 40  done: tell the syncer                                  `_on_boundary`, `_report`
    step 41  the syncer asks for fragment 3: order a cut            `_on_news`
             the loop cuts: upload pseudo-gradient 17               `fragments.py`
    step 43  version 8 is out, and contains number 17: download it  `downloads.py`
    step 44  version 8 has arrived: order the install               `fragments.py`
             the loop installs it, and keeps what steps             `install_rule.py`
             42 to 44 changed in this fragment

This file handles messages, joining and leaving. `start.py` decides when training begins, and
`state.py` has all of the core's state, including one `Holding` for each fragment.

**Every report has the learner's full status** (`_report`). Reports go out after each step, when
something that the syncer is waiting for changes, and as a heartbeat every `beat_s`. So the learner
needn't know which messages arrived, and a lost message costs two seconds at most.

**Lives.** A *life* lasts from when the syncer admits the learner until it leaves, and `incarnation`
is the life's number, or 0 while it has none. If the learner is away for too long, the syncer gives
its data to others, forgets its pseudo-gradients, and ends that life. The loop keeps training, so
the learner asks for a new life, and downloads every fragment again (`_begin_life`).
"""

from __future__ import annotations

import copy
import math
from typing import assert_never

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import messages as msg
from atoll.core import problems
from atoll.core.arithmetic import total
from atoll.core.events import NEVER
from atoll.core.learner.fragments import LearnerFragments
from atoll.core.learner.start import LearnerStart
from atoll.core.learner.state import (
    APART,
    JOINING,
    LEAVING,
    NON_FINITE,
    OVER,
    READING,
    TRAINING,
    UNREAD,
    UNUSED,
    Holding,
    LearnerState,
)
from atoll.core.method.weights import BEYOND_TIME_S
from atoll.core.reasons import ENDED, LIFE_OVER, OLD_COPY, REPLACED, Reason
from atoll.core.settings import ProtocolSettings
from atoll.core.states import FINISHING, INITIAL
from atoll.core.troubles import REPORTED_BY_LEARNER, sentence

RESEND_INITIAL_S = 120.0
"""If the syncer still asks for the initial weights this long after they were sent, resend them."""
MAX_NON_FINITE = 3
"""After this many pseudo-gradients in a row with infinite or NaN values, the learner gives up."""
LAST_VERSIONS_S = 300.0
"""After the end of a run, how long to wait for its last versions while no download progresses."""
NO_FINAL_MODEL = "no_final_model"
"""The reason code of a learner that has to stop without the run's final model."""
LONGEST_REPORTED_S = BEYOND_TIME_S / 2
"""Reported times are capped at this, because the syncer refuses a message with absurd times."""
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
        self._must_report = False
        """Whether to send a report to the syncer after the current event."""

    # ------------------------------------------------------------ called by the driver

    def handle(self, now_s: float, event: ev.LearnerEvent) -> list[fx.Effect]:
        """Process one event and return the effects to carry out."""
        assert math.isfinite(now_s), "the driver's clock must be finite"
        state = self.state
        state.now_s = max(state.now_s, now_s)
        self._out.begin()
        self._must_report = False
        if state.phase == OVER:
            self._ignore_event("over", "this learner has stopped")
        else:
            self._dispatch(event)
            if not self._out.refused:
                if self._must_report:
                    self._report()
                self._proceed()
        return self._out.effects

    def _proceed(self) -> None:
        """After every event: order what is possible now, and change the phase if it is time."""
        state = self.state
        if state.phase == LEAVING and not state.incarnation:
            self._leave(state.leave_why)  # its life is over, so the syncer takes no more work
        if state.phase == OVER:
            return
        if not state.incarnation:  # until it is admitted, only the end of the run matters
            if state.ended_why:
                self._end_with_run()
            return
        self._start.proceed()
        if state.phase == JOINING and self._start.may_train():
            state.enter(TRAINING)
            self._out.add(fx.Joined(Reason("joined", f"life {state.incarnation} begins")))
        self._fragments.proceed()
        self._order_initial_upload()
        if state.num_non_finite >= MAX_NON_FINITE:
            self._fail_as_non_finite()
        elif state.phase == LEAVING and self._fragments.has_sent_everything:
            self._leave(state.leave_why)
        elif state.ended_why:
            self._end_with_run()

    def _fail_as_non_finite(self) -> None:
        text = (
            "the parameters have been infinite, NaN or far too large since step "
            f"{self.state.non_finite_step} or earlier, so this site's work can't be merged: "
            "restart it to load the run's current parameters. If it happens again, "
            "lower the learning rate, and use bf16 instead of fp16 parameters"
        )
        self._leave(text, NON_FINITE, failed=True)

    def _order_initial_upload(self) -> None:
        """Upload this learner's weights as the run's version 0, if the syncer asks for them."""
        state, P = self.state, self.settings.P
        is_busy = state.is_sending_initial or state.own_weights.status == READING
        if not state.is_asked_for_initial or is_busy or state.now_s < state.resend_initial_at_s:
            return
        state.is_sending_initial = True
        # Other learners may be uploading too, so each starts at a different fragment. The first
        # lives of a run are numbered 1 to M.
        first = (state.incarnation - 1) * P // self.settings.M
        fragments = tuple((first + offset) % P for offset in range(P))
        reason = Reason("initialise", "the syncer asked for them")
        are_installed = bool(state.own_weights.digest)
        self._out.add(fx.UploadInitial(reason, fragments, are_installed))

    def _end_with_run(self) -> None:
        """The run is over: leave once the final model is here, or fail if it doesn't arrive.

        Leaving quietly without the final model would be wrong, because the script would save its
        outdated model as the run's result. Only a learner that was leaving anyway doesn't wait.
        """
        state = self.state
        if state.own_weights.status == READING:
            return  # the installed weights may turn out not to be the run's
        lacks_version_0 = any(holding.latest < 0 for holding in state.holdings)
        if state.incarnation and lacks_version_0:
            text = f"{state.ended_why}. It has no model, because its initial weights weren't saved"
            self._leave(text, NO_FINAL_MODEL, failed=True)
            return
        # The fragments whose final version isn't here. If none was announced, version 0 is missing.
        missing = [
            holding for holding in state.holdings if holding.newest_here < max(0, holding.latest)
        ]
        if not missing:
            self._leave(state.ended_why, ENDED)
        elif state.phase == LEAVING:
            self._leave(state.leave_why)  # not as ENDED, which would claim to have the final model
        elif state.now_s >= state.end_at_s:
            self._fail_unless_downloading(missing)

    def _fail_unless_downloading(self, missing: list[Holding]) -> None:
        """The deadline for the final model has passed, and these fragments are still outdated."""
        state = self.state
        # A stalled download fails by itself, so a download that is still running makes progress.
        is_arriving = any(
            holding.fetching >= 0 and holding.fetch_began_s < state.end_at_s for holding in missing
        )
        if is_arriving and not state.is_too_slow:
            return
        why = f"nothing has arrived for {LAST_VERSIONS_S:.0f} s"
        if state.is_too_slow:
            why = "its link is too slow"
        text = (
            f"the run is over, but this site doesn't have its final model: {len(missing)} of "
            f"{len(state.holdings)} fragments are out of date, and {why}"
        )
        if state.incarnation:
            self._report(text, is_done=False)
        self._stop(Reason.of(NO_FINAL_MODEL, problems.ModelNotSaved(text)), failed=True)

    def _extend_end_deadline(self) -> None:
        """A download has made progress, so allow more time for the final model. A site whose link
        is too slow for the rounds gets no extension, because it could download for hours.
        """
        if self.state.ended_why and not self.state.is_too_slow:
            self.state.end_at_s = self.state.now_s + LAST_VERSIONS_S

    def next_deadline_s(self) -> float:
        """When to send a `Tick`; infinity means never."""
        state = self.state
        if state.phase in (APART, OVER):
            return NEVER
        due_s = min(state.beat_at_s, state.leave_at_s)
        for at_s in (state.settle_at_s, state.end_at_s):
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
                self._on_news(event)
            case ev.Uploaded():
                self._fragments.uploads.uploaded(event)
            case ev.UploadFailed():
                self._fragments.uploads.upload_failed(event)
            case ev.Fetched():
                self._fragments.downloads.fetched(event)
                if not self._out.refused:
                    self._extend_end_deadline()
            case ev.FetchFailed():
                self._fragments.downloads.fetch_failed(event)
                if event.has_progressed:
                    self._extend_end_deadline()
            case ev.Tick():
                self._tick()
            case ev.JoinAsked() if state.phase != APART:
                self._ignore_event("unasked", "already joining")
            case ev.JoinAsked():
                self._on_join_asked(event)
            case ev.LinkUp():
                if state.phase != APART and not state.linked:
                    state.linked = True
                    self._must_report = True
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
                self._must_report = True
            case ev.InitialUploaded():
                self._on_initial_uploaded(event)
            case ev.Busy():
                state.busy = event.what
                self._must_report = True
            case ev.BusyOver():
                state.busy = ""
                state.stepped_s = state.now_s  # so that the pause doesn't look like a slow step
            case ev.SignOfLife():
                state.signs_of_life += 1
            case ev.Trouble():
                self._on_trouble(event)
            case ev.LeaveAsked():
                self._on_leave_asked(event)
            case _:
                assert_never(event)

    def _tick(self) -> None:
        """Handle the deadlines that have passed: retries, the heartbeat, and the time to leave."""
        state = self.state
        self._fragments.tick()
        if state.beat_at_s <= state.now_s:
            state.beat_at_s = state.now_s + self.settings.beat_s
            self._must_report = True
        if state.leave_at_s <= state.now_s:
            self._leave(f"{state.leave_why}; it ran out of time to send its remaining work")

    def _on_join_asked(self, event: ev.JoinAsked) -> None:
        state = self.state
        state.enter(JOINING)
        state.process, state.plan = event.process, event.plan
        state.training, state.resumes = event.training, event.resumes
        state.own_weights.status = UNREAD if event.may_use_own else UNUSED
        state.beat_at_s = state.now_s + self.settings.beat_s
        self._out.add(CONNECT)

    def _on_initial_uploaded(self, event: ev.InitialUploaded) -> None:
        # Resend the weights for as long as the syncer asks: this may be the only trusted learner.
        state = self.state
        pause_s = self.settings.beat_s if event.why_not else RESEND_INITIAL_S
        state.is_sending_initial = False
        state.resend_initial_at_s = state.now_s + pause_s
        if event.why_not:
            text = f"the syncer refused the initial weights: {event.why_not}"
            self._out.note("initialise", text)

    # ------------------------------------------------------------ reports to the syncer

    def _report(self, leaving: str = "", is_done: bool = True) -> None:
        """Send the learner's full status to the syncer, or ask to be admitted if it has no life.

        In the last report, `leaving` says why, and `is_done` whether the loop ended on its own.
        """
        state = self.state
        if not state.linked:
            return
        state.num_reports += 1
        header = (state.name, state.process, self.layout, state.num_reports)
        if not state.incarnation:
            # The learner is asking for a new life, so it reports nothing about the old one.
            asking = msg.LearnerReport(
                *header,
                epoch=state.epoch,
                versions=state.versions,
                plan=state.plan,
                training=state.training,
                resumes=state.resumes,
            )
            self._out.add(fx.Say(asking, Reason("asks")))
            return
        sending, sent = self._fragments.uploads.pseudo_gradients()
        report = msg.LearnerReport(
            *header,
            incarnation=state.incarnation,
            epoch=state.epoch,
            heard=state.news_number,
            step=state.steps,
            tokens=state.tokens,
            step_s=min(state.loop.step_s, LONGEST_REPORTED_S),
            metrics=state.loop.metrics,
            step_age_s=state.now_s - state.stepped_s if state.steps else 0.0,
            fetch_s=min(state.fetch_s, LONGEST_REPORTED_S),
            busy=state.busy,
            troubles=tuple(state.troubles),
            sending=sending,
            sent=sent,
            ahead=state.loop.ahead,
            lease=state.loop.lease,
            leaving=leaving,
            is_done=is_done,
            versions=state.versions,
            up_bytes_s=state.link.up_bytes_s,
            down_bytes_s=state.link.down_bytes_s,
            backlog=self._fragments.downloads.backlog(),
            initial_digest="" if state.has_run_begun else state.own_weights.digest,
            steps_ahead=0 if state.has_stopped else state.loop.steps_ahead,
            origins=state.origins,
            tokens_before=state.tokens_before,
            received=state.loop.received,
            steps_before=state.steps_before,
            signs_of_life=state.signs_of_life,
        )
        self._out.add(fx.Say(report, Reason("leaves" if leaving else "stands", leaving)))

    def _ignore_event(self, code: str, sentence: str) -> None:
        """Ignore the current event, and record why."""
        self._out.refuse(self.state.name, code, sentence)

    def _on_trouble(self, event: ev.Trouble) -> None:
        """Log a link trouble when it appears and when it clears. Reports list it meanwhile."""
        if event.code not in REPORTED_BY_LEARNER:
            self._ignore_event("malformed", f"unknown trouble code {event.code!r}")
            return
        known, text = self.state.troubles, sentence(event.code, [self.state.name])
        if event.is_there and event.code not in known:
            known.append(event.code)
            self._out.note(event.code, text)
        elif not event.is_there and event.code in known:
            known.remove(event.code)
            self._out.note("mended", f"resolved: {text}")

    # ------------------------------------------------------------ news from the syncer

    def _on_news(self, news: msg.News) -> None:
        """Validate a message from the syncer as a whole, and then accept or refuse it."""
        state = self.state
        # The epoch rises whenever a syncer starts, so a lower one means a replaced syncer. But a
        # syncer with an old copy of the run has a low epoch too, and its refusal must get through,
        # because it tells the user what to do.
        if news.epoch < state.epoch and news.refused != OLD_COPY:
            text = (
                f"an old syncer sent this: its epoch is {news.epoch}, the newest is {state.epoch}"
            )
            self._ignore_event("old_epoch", text)
        elif (news.learner, news.process) != (state.name, state.process) or state.phase == APART:
            self._ignore_event("foreign", f"news for {news.learner}, process {news.process}")
        elif news.refused:
            self._on_refusal(news)
        elif news.incarnation < max(1, state.incarnation):
            self._ignore_event(
                LIFE_OVER, f"news for life {news.incarnation}, this is {state.incarnation}"
            )
        elif defect := self._defect_of(news):
            self._ignore_event("malformed", defect)
        else:
            self._accept_news(news)

    def _accept_news(self, news: msg.News) -> None:
        """Begin a new life if the syncer has granted one, and apply the news unless outdated."""
        state = self.state
        if news.incarnation != state.incarnation:
            self._begin_life(news.incarnation)
        if news.epoch == state.epoch and news.number <= state.news_number:
            return  # a newer message, which covers this one, arrived first
        if news.epoch > state.epoch and news.run.merged < state.run.merged:
            # A restart never loses a merge, so this was `atoll rollback`, which ends all lives.
            self._out.note("rollback", "the run was rolled back: loading its older model")
        state.epoch, state.news_number = news.epoch, news.number
        self._apply_news(news)

    def _defect_of(self, news: msg.News) -> str:
        """What is wrong with a message from the syncer; empty if it is valid."""
        if news.run.budget <= 0 or news.run.merged < 0:
            return f"{news.run.merged} merged out of a budget of {news.run.budget}"
        for fragment in news.fragments:
            if not self._fragments.is_valid(fragment):
                number, version = fragment.fragment, fragment.version
                return f"fragment {number}: version {version}, call {fragment.call}"
        return ""

    def _apply_news(self, news: msg.News) -> None:
        """Store what a valid, new message says, and log what the user should know."""
        state = self.state
        state.has_run_begun = state.has_run_begun or news.phase != INITIAL
        state.coding = news.coding
        state.initial_digest = news.initial_digest
        state.is_asked_for_initial = news.initialise and not state.has_run_begun
        if news.run.must_stop and not state.run.must_stop:
            self._out.note("finishing", "this site's part is trained: waiting for the run")
        # The syncer counts the steps of this life, but the loop counts those of all lives.
        state.run = news.run._replace(done_step=state.steps_before + news.run.done_step)
        if news.phase == ENDED and not state.ended_why:
            state.ended_why = f"the run is over: {news.why}"
            state.end_at_s = state.now_s + LAST_VERSIONS_S
        if news.warning and news.warning != state.warning:
            self._out.note("warning", news.warning)
        state.warning = news.warning
        if news.phase not in (INITIAL, FINISHING, ENDED):  # at the end, keep the last verdict
            state.is_too_slow = news.is_too_slow
        self._fragments.on_news(news)
        # Reports include this sum, so that a syncer with an old copy of the run can notice that.
        state.versions = max(
            state.versions, total(max(0, holding.latest) for holding in state.holdings)
        )

    def _begin_life(self, incarnation: int) -> None:
        """Forget the earlier life, and get all fragments from the syncer again.

        An `incarnation` of 0 means that there is no new life yet: the loop keeps training, and the
        learner asks for a new life.
        """
        state = self.state
        if state.incarnation:
            state.own_weights.status = UNUSED  # training has changed them, so download the model
            self._out.note(
                "new_life", "joining again from the run's current model; unmerged work is dropped"
            )
        self._fragments.start_over()
        state.incarnation, state.news_number = incarnation, 0
        self._must_report = True
        state.run = state.run._replace(leases=())  # the old life's data has gone to other sites
        state.steps_before, state.tokens_before = state.loop.step, state.loop.tokens

    def _on_refusal(self, news: msg.News) -> None:
        """The syncer has refused this process, or no longer lets it take part."""
        if news.refused == REPLACED:
            text = (
                f"a newer process joined as {self.state.name!r}. For both to take part, give each "
                "its own name: --name, or atoll.join(name=...)"
            )
            self._stop(Reason(REPLACED, text), failed=True)
        elif news.final:
            self._stop(Reason(news.refused, news.why, news.problem), failed=True)
        elif news.refused != LIFE_OVER:
            self._out.note(news.refused, news.why)  # the next heartbeat asks again
        elif news.incarnation == self.state.incarnation:  # else it's late news about an old life
            self._begin_life(0)

    # ------------------------------------------------------------ steps and progress

    def _on_boundary(self, event: ev.StepBoundary) -> None:
        """The loop is between two steps: record its counters and the orders it carried out."""
        state, before = self.state, self.state.loop
        # Counters that go backwards would corrupt the ledger, and the syncer would refuse every
        # report with a bad step time. The driver never sends either, but a replay might.
        has_good_time = math.isfinite(event.step_s) and event.step_s >= 0
        goes_backwards = event.step < before.step or event.tokens < before.tokens
        if goes_backwards or not has_good_time:
            self._ignore_event(
                "malformed", f"the loop's counters or step time are invalid at step {event.step}"
            )
            return
        stepped = event.step > before.step
        has_resumed = before.steps_ahead == 0 and event.steps_ahead != 0  # it had stopped training
        if stepped or has_resumed:
            state.stepped_s = state.now_s
        has_changed = (
            stepped
            or bool(event.cuts)
            or event.steps_ahead != before.steps_ahead
            or event.ahead != before.ahead
        )
        state.loop = event
        self._fragments.carried_out(event)
        # A learner without a life only reports to ask for one, and once per heartbeat is enough.
        self._must_report = bool(state.incarnation) and has_changed

    # ------------------------------------------------------------ leaving

    def _on_leave_asked(self, event: ev.LeaveAsked) -> None:
        state = self.state
        state.is_done = event.is_done
        # Leave at once if the learner isn't training, or has no time to send its remaining work.
        has_time = event.limit_s > 0
        if state.phase != TRAINING or not has_time:
            self._leave(event.why)
            return
        state.enter(LEAVING)
        state.leave_why = event.why
        state.settle_at_s = state.now_s + event.limit_s / 2
        state.leave_at_s = state.now_s + event.limit_s
        self._must_report = True
        self._fragments.leave()

    def _leave(self, why: str, code: str = "left", failed: bool = False) -> None:
        """Tell the syncer that the learner is leaving, and stop."""
        if self.state.incarnation:
            self._report(why or "it was told to leave", is_done=self.state.is_done and not failed)
        self._stop(Reason(code, why), failed)

    def _stop(self, reason: Reason, failed: bool) -> None:
        """Cancel everything and enter the final phase, without telling the syncer."""
        self._fragments.end(reason)
        self.state.enter(OVER)
        if self.state.tokens and not failed:  # statistics would only clutter an error message
            summary = f"{self._share_sent():.0%} of its training was merged or sent"
            reason = Reason(reason.code, f"{reason.sentence}; {summary}")
        self._out.add(fx.Over(failed, reason))

    def _share_sent(self) -> float:
        """The share of this life's training that is merged or in flight, from 0 to 1."""
        trained, ledgers = self.state.tokens, [holding.ledger for holding in self.state.holdings]
        sent = total(ledger.merged + ledger.in_flight for ledger in ledgers)
        # With several processes, a pseudo-gradient contains one more step than its token count
        # says. So if it reaches the last step, the tokens that look unsent were sent too.
        fully_sent = [ledger for ledger in ledgers if ledger.sent_step == self.state.steps]
        sent += total(ledger.open_tokens(trained) for ledger in fully_sent)
        return sent / (trained * len(ledgers))
