"""Decides when a joining learner may take its first step, and whether it must download the model.

Transferring the initial weights (*version 0*) of 8 billion parameters takes 21 minutes at
100 Mbit/s. But sites that fine-tune have all loaded those weights already. So a learner that joins
early reads its *own weights*, installs them as version 0, and reports their digest. The syncer
announces the digest of the run's initial weights. If the two match, the learner can start:

    0:00   learners a and b join, and read their weights                           `READING`
    0:20   the digests match. Both begin to upload version 0 to the syncer         `INSTALLED`
    0:23   at this speed the upload takes longer than `WAIT_S`, so they train      `may_train`
    10:50  version 0 is saved, so rounds begin. The first merges have all the work since 0:23

If the digests differ, the learner waits and downloads the model. In rare cases the run's digest
changes later, because every learner with those weights died before they were saved. A learner that
has trained on the old weights then drops its work. It sends no pseudo-gradient before version 0 is
saved, so work on the wrong weights never reaches the model.

A learner that joins a version or two late also starts from its own weights, and catches up while it
trains. A learner that joins later than that downloads the model first.

A `Holding` is the learner's state for one fragment of the model. Its `latest`, `fetched` and `base`
are the newest announced, downloaded and installed versions; -1 means none. Its `install` is set
while the training loop has been told to install a version, but hasn't done so yet.
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.events import NEVER
from atoll.core.learner.state import (
    INSTALLED,
    JOINING,
    READING,
    UNREAD,
    UNUSED,
    LearnerState,
    OwnWeights,
)
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings

WAIT_S = 20.0
"""A learner waits for version 0 to be saved if that will probably take less than this. Its loop
then begins with the newest model, in a run that is safe on disk."""


class LearnerStart:
    """Decides whether the learner's own weights are its version 0, and when it may train."""

    def __init__(self, settings: ProtocolSettings, state: LearnerState, out: fx.Outbox):
        self.settings = settings
        self.state = state
        self._out = out

    def proceed(self) -> None:
        """Read the learner's weights if they may be useful, and discard them if they turn out not
        to be the run's. Runs after every event.
        """
        own = self.state.own_weights
        if own.status == UNREAD and self._is_early():
            own.status = READING
            self._out.add(fx.ReadOwn(Reason("own", "they may be the run's initial weights")))
        elif own.status == UNREAD:
            own.status = UNUSED
        elif own.status == INSTALLED and self._is_version_0_saved() and not self._matches_run():
            self._discard_own_weights(
                Reason("other_weights", "the run started with other weights than this site")
            )

    def _is_early(self) -> bool:
        """Whether the syncer would accept work on top of version 0."""
        state = self.state
        if not state.has_run_begun:
            return True
        if state.ended_why or not state.initial_digest:
            return False
        return max(holding.latest for holding in state.holdings) <= self.settings.max_staleness

    def _is_version_0_saved(self) -> bool:
        """Whether every fragment has a version 0. A run can also end before that."""
        return self.state.has_run_begun and all(
            holding.latest >= 0 for holding in self.state.holdings
        )

    def _matches_run(self) -> bool:
        return self.state.own_weights.digest == self.state.initial_digest

    def fragment_read(self, event: ev.OwnFragmentRead) -> None:
        """One fragment of the learner's weights was read: treat it as a downloaded version 0."""
        holding = self.state.holding(event.fragment)
        if holding is None or self.state.own_weights.status != READING:
            self._out.refuse(self.state.name, "unasked", f"own fragment {event.fragment}")
        else:
            holding.fetched = 0

    def all_read(self, event: ev.OwnWeightsRead) -> None:
        """All of the learner's weights were read. The wait for the run's version 0 begins."""
        state = self.state
        if state.own_weights.status != READING:
            self._out.refuse(state.name, "unasked", "the own weights were not asked for")
        elif event.digest:
            state.own_weights = OwnWeights(INSTALLED, event.digest, read_s=state.now_s)
        else:
            self._discard_own_weights(Reason("own", "they aren't finite"))

    def _discard_own_weights(self, reason: Reason) -> None:
        """Stop using the learner's own weights, so that every fragment is downloaded."""
        state = self.state
        state.own_weights.status = UNUSED
        for holding in state.holdings:
            if holding.install is not None:
                self._out.add(fx.Withdraw(holding.number, reason))
            holding.base = holding.fetched = -1
            holding.install = None
        self._out.add(fx.ForgetOwn(reason))
        if state.phase != JOINING:
            self._out.note(reason.code, f"{reason.sentence}, so its training so far is dropped")

    def may_train(self) -> bool:
        """Whether a joining learner may take its first step."""
        state = self.state
        lacks_a_fragment = any(holding.base < 0 for holding in state.holdings)
        if state.own_weights.status == READING or lacks_a_fragment:
            return False
        if state.own_weights.status != INSTALLED:
            return True  # it has downloaded every fragment
        if not self._matches_run():
            return False  # the run's digest is different, or hasn't been announced yet
        if any(holding.install for holding in state.holdings):
            return False  # an install that was ordered while joining would overwrite the first step
        num_fragments = self.settings.P
        is_up_to_date = self._is_version_0_saved() and self._num_ready_fragments() == num_fragments
        return is_up_to_date or state.now_s >= self._wait_until_s()

    def _num_ready_fragments(self) -> int:
        """How many fragments a learner that starts from its own weights no longer waits for.

        A fragment is ready if the syncer has saved version 0 and nothing newer, so that the own
        weights are up to date, or if a merged version is installed.
        """
        holdings = self.state.holdings
        return len([holding for holding in holdings if holding.latest == 0 or holding.base > 0])

    def _wait_until_s(self) -> float:
        """When to start training anyway, unless another fragment is ready by then.

        Each fragment gets an equal part of `WAIT_S`. With eight fragments, the first has to be
        ready after 2.5 s, and the second after 5 s.
        """
        num_fragments = self.settings.P
        allowed_s = WAIT_S * (self._num_ready_fragments() + 1) / num_fragments
        return self.state.own_weights.read_s + allowed_s

    def next_deadline_s(self) -> float:
        """When `may_train` could change without any other event."""
        state = self.state
        if state.phase != JOINING or state.own_weights.status != INSTALLED:
            return NEVER
        until_s = self._wait_until_s()
        return until_s if until_s > state.now_s else NEVER
