"""Builds and sends a learner's reports to the syncer.

Every report has the learner's full status. Reports go out after each step, when something that the
syncer is waiting for changes, and as a heartbeat every `beat_s`. So the learner needn't know which
messages arrived, and a lost message is made up for by the next heartbeat at the latest.

`messages.LearnerReport` explains each field.
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core import messages as msg
from atoll.core.learner.fragments import LearnerFragments
from atoll.core.learner.state import LearnerState
from atoll.core.method.plausibility import BEYOND_TIME_S
from atoll.core.reasons import Reason

LONGEST_REPORTED_S = BEYOND_TIME_S / 2
"""Reported times are capped at this, because the syncer refuses a message with absurd times."""


class LearnerReporter:
    """Turns the learner's state into reports."""

    def __init__(
        self, layout: str, state: LearnerState, out: fx.Outbox, fragments: LearnerFragments
    ):
        self.state = state
        self._layout = layout
        self._out = out
        self._fragments = fragments
        self.is_due = False
        """Set this to have the core send a report after the current event."""

    def send(self, leaving: str = "", is_done: bool = True) -> None:
        """Send the learner's full status to the syncer, or ask to be admitted if it isn't a member.

        In the last report, `leaving` says why, and `is_done` whether the loop ended on its own.
        """
        state = self.state
        if not state.linked:
            return
        state.num_reports += 1
        header = (state.name, state.process, self._layout, state.num_reports)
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
        sending, sent = self._fragments.uploads.sending_and_sent()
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
