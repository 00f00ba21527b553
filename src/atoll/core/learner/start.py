"""When a learner may take its first step. Sites that load the same weights needn't wait for them.

Version 0 of 8 billion parameters takes 21 minutes at 100 Mbit/s. But sites that fine-tune have all
loaded it already. So a learner that comes early first reads its *own weights*, installs them as
version 0, and reports their digest. The syncer announces the digest of the run's initial weights.

    0:00   a and b join, and read their weights                              `READING`
    0:20   the digests are the same. Both begin to send version 0            `HELD`
    0:23   at this speed that would take longer than `WAIT_S`: they train    `may_train`
    10:50  version 0 is saved, so rounds begin. The first ones merge all the work since 0:23

If the digests differ, the learner waits and downloads the model. In rare cases the run's digest
changes later, because all who had those weights died before they were saved. A learner that has
trained on them then drops that work. It sends no pseudo-gradient before version 0 is saved, so work
on the wrong weights never reaches the model.

A learner that comes a version or two late also starts from its own weights, and catches up while it
trains. One that comes later downloads the model first.
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.events import NEVER
from atoll.core.learner.state import HELD, JOINING, READING, UNREAD, UNUSED, LearnerState
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings

WAIT_S = 20.0
"""A wait that is likely to be shorter is worth it: the loop then begins with the newest model, in a
run that is safe on disk."""


class LearnerStart:
    """Decides whether the learner's own weights are its version 0, and when it may train."""

    def __init__(self, settings: ProtocolSettings, state: LearnerState, out: fx.Outbox):
        self.settings = settings
        self.state = state
        self._out = out

    def proceed(self) -> None:
        """Read the own weights if they may be useful, and forget them if they aren't the run's."""
        state = self.state
        if state.own == UNREAD and self._is_early():
            state.own = READING
            self._out.add(fx.ReadOwn(Reason("own", "they may be the run's initial weights")))
        elif state.own == UNREAD:
            state.own = UNUSED
        elif state.own == HELD and self._is_saved() and not self._are_the_same():
            self._forget(Reason("other_weights", "the run began with other weights than this site"))

    def _is_early(self) -> bool:
        """Whether the syncer would accept work on top of version 0."""
        state = self.state
        if not state.begun:
            return True
        if state.ended_why or not state.initial_digest:
            return False
        return max(holding.latest for holding in state.holdings) <= self.settings.max_staleness

    def _is_saved(self) -> bool:
        """Whether the run has a version 0. It may also have ended without one."""
        return self.state.begun and all(holding.latest >= 0 for holding in self.state.holdings)

    def _are_the_same(self) -> bool:
        return self.state.own_digest == self.state.initial_digest

    def fragment_read(self, event: ev.OwnFragmentRead) -> None:
        """A fragment's own values can be installed, as if version 0 had been downloaded."""
        holding = self.state.holding(event.fragment)
        if holding is None or self.state.own != READING:
            self._out.refuse(self.state.name, "unasked", f"own fragment {event.fragment}")
        else:
            holding.fetched = 0

    def all_read(self, event: ev.OwnRead) -> None:
        """Reading has ended, and the wait for the run begins."""
        state = self.state
        if state.own != READING:
            self._out.refuse(state.name, "unasked", "the own weights were not asked for")
        elif event.digest:
            state.own, state.own_digest, state.own_read_s = HELD, event.digest, state.now_s
        else:
            self._forget(Reason("own", "they aren't finite"))

    def _forget(self, reason: Reason) -> None:
        """Download every fragment after all."""
        state = self.state
        state.own = UNUSED
        for holding in state.holdings:
            if holding.install is not None:
                self._out.add(fx.Withdraw(holding.number, reason))
            holding.base, holding.fetched, holding.install = -1, -1, None
        self._out.add(fx.ForgetOwn(reason))
        if state.phase != JOINING:
            self._out.note(reason.code, f"{reason.sentence}, so its training so far is dropped")

    def may_train(self) -> bool:
        """Whether a joining learner has waited long enough."""
        state = self.state
        if state.own == READING or any(holding.base < 0 for holding in state.holdings):
            return False
        if state.own != HELD:
            return True  # it has downloaded every fragment
        if not self._are_the_same():
            return False
        if any(holding.install for holding in state.holdings):
            return False  # an install that was ordered while joining would overwrite the first step
        is_up_to_date = self._is_saved() and self._num_ready() == self.settings.P
        return is_up_to_date or state.now_s >= self._patient_until_s()

    def _num_ready(self) -> int:
        """The fragments whose version 0 is saved and the newest, or that have been downloaded."""
        return len(
            [holding for holding in self.state.holdings if holding.latest == 0 or holding.base > 0]
        )

    def _patient_until_s(self) -> float:
        """When it is clear that the whole wait would be longer than `WAIT_S`. With eight fragments,
        the first has to be ready after 2.5 s, and the second after 5 s.
        """
        return self.state.own_read_s + WAIT_S * (self._num_ready() + 1) / self.settings.P

    def next_deadline_s(self) -> float:
        """When `may_train` could change without any other event."""
        state = self.state
        if state.phase != JOINING or state.own != HELD or self._patient_until_s() <= state.now_s:
            return NEVER
        return self._patient_until_s()
