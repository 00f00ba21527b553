"""Stops a learner: when its loop ends, when the run ends, or after an error.

    cause                          method               first waits for
    the training loop has ended    on_leave_asked       its remaining work to be sent
    the run has ended              end_with_run         the final model to be downloaded
    the parameters are broken      fail_as_non_finite   nothing

All of them end in `stop`. `leave` first sends the syncer a last report, unless the learner isn't
admitted to the run.

The model is merged and downloaded in *fragments*. `state.holdings` has one entry for each, with its
versions and a *ledger* of which tokens were sent. Version 0 is the run's initial weights.
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import problems
from atoll.core.arithmetic import total
from atoll.core.learner.fragments import LearnerFragments
from atoll.core.learner.reports import LearnerReporter
from atoll.core.learner.state import (
    LEAVING,
    NON_FINITE,
    OVER,
    READING,
    TRAINING,
    Holding,
    LearnerState,
)
from atoll.core.reasons import ENDED, Reason

LAST_VERSIONS_S = 300.0
"""After the end of a run, how long to wait for its last versions while no download progresses."""
NO_FINAL_MODEL = "no_final_model"
"""The reason code of a learner that has to stop without the run's final model."""


class LearnerLeaving:
    """Decides when the learner stops, and with which reason."""

    def __init__(
        self,
        state: LearnerState,
        out: fx.Outbox,
        fragments: LearnerFragments,
        reporter: LearnerReporter,
    ):
        self.state = state
        self._out = out
        self._fragments = fragments
        self._reporter = reporter

    def on_leave_asked(self, event: ev.LeaveAsked) -> None:
        """Begin to send the remaining work. The core calls `leave` once it is sent."""
        state = self.state
        state.is_done = event.is_done  # whether the loop ended by itself, and without an error
        # Leave at once if the learner isn't training, or has no time to send its remaining work.
        has_time = event.limit_s > 0
        if state.phase != TRAINING or not has_time:
            self.leave(event.why)
            return
        state.enter(LEAVING)
        state.leave_why = event.why
        # For half of the time, it may wait to hear whether its earlier uploads were merged.
        state.settle_at_s = state.now_s + event.limit_s / 2
        state.leave_at_s = state.now_s + event.limit_s
        self._reporter.is_due = True  # tell the syncer now, without waiting for the next heartbeat
        self._fragments.request_last_cuts()  # a cut copies a fragment's unsent work for upload

    def on_run_ended(self, why: str) -> None:
        """The syncer has said that the run is over, so the wait for the final model begins."""
        self.state.ended_why = f"the run is over: {why}"
        self.state.end_at_s = self.state.now_s + LAST_VERSIONS_S

    def end_with_run(self) -> None:
        """The run is over: leave once the final model is here, or fail if it doesn't arrive.

        Leaving quietly without the final model would be wrong, because the script would save its
        outdated model as the run's result. Only a learner that was leaving anyway doesn't wait.
        """
        state = self.state
        if state.own_weights.status == READING:
            # The script's own weights are being hashed, to see if they can serve as version 0.
            return  # they may turn out not to be the run's
        # `latest` is the newest version of a fragment that the syncer has announced; -1 for none.
        lacks_version_0 = any(holding.latest < 0 for holding in state.holdings)
        if state.is_admitted and lacks_version_0:
            text = f"{state.ended_why}. It has no model, because its initial weights weren't saved"
            self.leave(text, NO_FINAL_MODEL, failed=True)
            return
        # The fragments whose final version isn't here. If none was announced, version 0 is missing.
        missing = [
            holding for holding in state.holdings if holding.newest_here < max(0, holding.latest)
        ]
        if not missing:
            self.leave(state.ended_why, ENDED)
        elif state.phase == LEAVING:
            self.leave(state.leave_why)  # not as ENDED, which would claim to have the final model
        elif state.now_s >= state.end_at_s:
            self._fail_unless_downloading(missing)

    def _fail_unless_downloading(self, missing: list[Holding]) -> None:
        """The deadline for the final model has passed, and these fragments are still outdated."""
        state = self.state
        # Wait for downloads that began before the deadline. If one stalls, it fails by itself.
        # `fetching` is the version being downloaded; -1 for none.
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
        if state.is_admitted:
            self._reporter.send(text, is_done=False)
        self.stop(Reason.of(NO_FINAL_MODEL, problems.ModelNotSaved(text)), failed=True)

    def extend_end_deadline(self) -> None:
        """A download has made progress, so allow more time for the final model. A site whose link
        is too slow for the rounds gets no extension, because it could download for hours.
        """
        if self.state.ended_why and not self.state.is_too_slow:
            self.state.end_at_s = self.state.now_s + LAST_VERSIONS_S

    def fail_as_non_finite(self) -> None:
        """Leave with an error, because the parameters are infinite or NaN."""
        text = (
            "the parameters have been infinite, NaN or far too large since step "
            f"{self.state.non_finite_step} or earlier, so this site's work can't be merged: "
            "restart it to load the run's current parameters. If it happens again, "
            "lower the learning rate, and use bf16 instead of fp16 parameters"
        )
        self.leave(text, NON_FINITE, failed=True)

    def leave(self, why: str, code: str = "left", failed: bool = False) -> None:
        """Tell the syncer that the learner is leaving, and stop."""
        if self.state.is_admitted:
            self._reporter.send(
                why or "it was told to leave", is_done=self.state.is_done and not failed
            )
        self.stop(Reason(code, why), failed)

    def stop(self, reason: Reason, failed: bool) -> None:
        """Cancel everything and enter the final phase, without telling the syncer."""
        self._fragments.cancel_all(reason)
        self.state.enter(OVER)
        if self.state.tokens and not failed:  # statistics would only clutter an error message
            summary = f"{self._share_sent():.0%} of its training was merged or sent"
            reason = Reason(reason.code, f"{reason.sentence}; {summary}")
        self._out.add(fx.Over(failed, reason))

    def _share_sent(self) -> float:
        """The share of the tokens since admission that is merged or in flight, from 0 to 1.

        Each fragment has a ledger of all these tokens, so this is a mean over the fragments.
        """
        trained_tokens = self.state.tokens
        ledgers = [holding.ledger for holding in self.state.holdings]
        sent_tokens = total(ledger.merged + ledger.in_flight for ledger in ledgers)
        # With several processes, a pseudo-gradient contains one more step than its token count
        # says. So if it reaches the last step, the tokens that look unsent were sent too.
        fully_sent = [ledger for ledger in ledgers if ledger.sent_step == self.state.steps]
        sent_tokens += total(ledger.open_tokens(trained_tokens) for ledger in fully_sent)
        return sent_tokens / (trained_tokens * len(ledgers))
