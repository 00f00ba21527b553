"""Decides when a learner *cuts* a fragment of the model: copies it, to make a pseudo-gradient.

    the syncer *calls* the fragment, asking for a pseudo-gradient     `on_call`
    the cut is ordered, once there is room in the upload queue        `order_cuts`
    the loop copies the fragment, and the upload is queued            `on_cut_taken`

The training loop carries out orders at its next *boundary*, the moment between two steps. A
pseudo-gradient has all of the learner's *work*: what training has changed since the installed
version (the *base*). Work is *open* until it is in a pseudo-gradient. A learner that is leaving has
no next round, so it cuts without being called (`last_cut.py`).

A `Holding` is the learner's state for one fragment. Its `ledger` says which work is merged, and
which pseudo-gradients are `outstanding`: cut, but not yet known to be installed or dropped. Its
`call` is the round to answer (counted from 1), `LAST_CUT` for a cut without a call, or 0 for none.
It also has these versions, which are counted from 0, with -1 for none:

    `latest`      the newest one that the syncer has announced
    `fetched`     the newest one that is downloaded
    `next_base`   the one that will be installed after the next boundary
    `merged_in`   the one with the learner's last merged pseudo-gradient, number `merged_number`
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core import messages as msg
from atoll.core.ids import PseudoGradientId
from atoll.core.learner import install_rule, last_cut
from atoll.core.learner.downloads import is_too_stale
from atoll.core.learner.state import (
    JOINING,
    LAST_CUT,
    LEAVING,
    TRAINING,
    Holding,
    LearnerState,
    Transfer,
)
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings

MAX_QUEUED_UPLOADS = 2
"""One upload is being sent and one is ready. More would only go stale."""


class LearnerCuts:
    """Orders a learner's cuts, and records the resulting pseudo-gradients."""

    def __init__(self, settings: ProtocolSettings, state: LearnerState, out: fx.Outbox):
        self.settings = settings
        self.state = state
        self._out = out

    def on_call(self, news: msg.FragmentNews) -> None:
        """Record that the syncer wants a pseudo-gradient, unless this call is already answered."""
        state, holding = self.state, self.state.holdings[news.fragment]
        if not news.call or news.call < holding.last_call:
            return  # there is no call, or it is older than one that was already seen
        was_told_to_stop = state.run.must_stop
        if state.phase == LEAVING and not was_told_to_stop:
            return  # it leaves a run that goes on, so it cuts without being called
        holding.last_call = news.call
        holding.latest_at_call = news.version  # so `last_cut.py` can see if a merge has followed
        state.tau = news.tau  # how many steps the round may take, from the call to the install
        if state.has_stopped and holding.ledger.sent_step == state.steps:
            return  # an earlier pseudo-gradient has all of the learner's work
        # The same call may come several times. It is answered once, or again if that
        # pseudo-gradient was refused. A cut that is ordered but not taken yet answers the newest
        # call.
        is_answered = any(each.call == news.call for each in holding.ledger.outstanding)
        is_cut_ordered = holding.cut is not None
        if is_cut_ordered or not is_answered:
            if not holding.call:
                holding.called_s = self.state.now_s
            holding.call = news.call

    def order_cuts(self) -> None:
        """Answer calls as fast as uploads allow, the fragment with the most unsent work first.

        A learner on a slow link can't answer every call. If it answered in order, some fragments
        might never get a turn: calls repeat at a regular interval, so uploads could fall into the
        same rhythm and always pick the same fragments. Ties go to the earliest call. That way all
        learners answer in the same order, and a round that needs all of them closes a step earlier.
        """
        if self.state.phase == JOINING:
            return
        waiting = [holding for holding in self.state.holdings if self.can_cut(holding)]
        if self.state.phase == LEAVING:  # a last cut may have to wait for an earlier one's merge
            waiting = [
                holding for holding in waiting if not last_cut.must_wait(holding, self.state)
            ]
        waiting.sort(
            key=lambda holding: (-holding.ledger.open_tokens(self.state.tokens), holding.called_s)
        )
        num_queued = self.num_ordered() + len(self.state.transfers)
        for holding in waiting[: max(0, MAX_QUEUED_UPLOADS - num_queued)]:
            self._order_cut(holding)

    def _order_cut(self, holding: Holding) -> None:
        """Number the fragment's next pseudo-gradient, and tell the loop to cut it."""
        state = self.state
        holding.cut = PseudoGradientId(state.name, state.incarnation, state.next_number)
        holding.cut_coding = state.coding  # how it will be compressed
        state.next_number += 1
        code = "leaving" if holding.call == LAST_CUT else "called"
        reason = Reason(code, f"round {holding.call}")
        self._out.add(fx.CutOrder(holding.number, holding.cut, reason, holding.cut_coding))

    def num_ordered(self) -> int:
        """How many cuts are ordered, but not taken yet."""
        return len([holding for holding in self.state.holdings if holding.cut is not None])

    def can_cut(self, holding: Holding) -> bool:
        """Whether there is a call, and a cut at the next boundary could be merged."""
        if not holding.call or holding.cut is not None:
            return False
        if holding.next_base < 0 or not self.state.has_run_begun:
            return False  # there is no version to take the difference from yet
        would_repeat_merged_work = (
            holding.ledger.find(holding.merged_number) is not None
            and holding.merged_in > holding.next_base
        )
        if would_repeat_merged_work:
            # Some of the work is merged into a version that won't be installed by the next
            # boundary. A cut would include that work again, and the syncer would refuse it.
            return False
        # The syncer repeats the call after each refusal, so cuts that are too late would fill the
        # uplink.
        return not self._would_be_too_late(holding)

    def _would_be_too_late(self, holding: Holding) -> bool:
        """Whether the syncer would refuse the next cut because of its base. There are two rules."""
        base = self._base_of_next_cut(holding)
        staleness = holding.latest - base
        num_unmerged_steps = self.state.steps - holding.ledger.origin_step
        has_too_many_steps_on_old_base = self.settings.is_too_old(
            staleness, num_unmerged_steps, self.state.run.sync_interval
        )
        # The second rule only counts versions: the base is more than `max_staleness` behind.
        return has_too_many_steps_on_old_base or is_too_stale(holding, base, self.settings)

    def _base_of_next_cut(self, holding: Holding) -> int:
        """The version that the next pseudo-gradient names as its base.

        That is usually `next_base`. But say that the install of version 4 is ordered, the step
        takes a minute, and by then the syncer is at version 9. It would refuse work on top of
        version 4 as stale, and the same would happen after every step.

        An install that *carries* the work swaps the version underneath it, and leaves the work
        unchanged. So if version 9 is downloaded and will be installed that way, it is named.
        """
        if holding.fetched <= holding.next_base:
            return holding.next_base
        planned_install = install_rule.order_for(holding, self.state, self.settings)
        will_carry_work = planned_install.reason.code == install_rule.CARRIED
        return holding.fetched if will_carry_work else holding.next_base

    def on_cut_taken(self, holding: Holding, id: PseudoGradientId, has_stepped: bool) -> None:
        """The loop has copied a fragment: record the pseudo-gradient, and queue its upload."""
        state, ledger = self.state, holding.ledger
        holding.cut = None
        # The ledger's origin is the token count and the step at which the unmerged work begins.
        has_work = state.tokens > ledger.origin and state.steps > ledger.origin_step
        if not has_work:
            # An install at this boundary dropped all work. The call stays open for the next step.
            self._out.add(
                fx.Forget(id, holding.number, Reason("empty", "there is no new work to send"))
            )
            # A loop that waits for samples crosses boundaries without steps.
            if state.phase != TRAINING or state.has_stopped or not has_stepped:
                holding.call = 0
            return
        # `install_rule.py` needs this to tell whether this work was already cut, and refused.
        holding.last_cut_origin = ledger.origin
        ledger.add(
            id,
            holding.number,
            base=self._base_of_next_cut(holding),
            call=0 if holding.call == LAST_CUT else holding.call,
            step=state.steps,
            trained=state.tokens,
            sync_interval=state.run.sync_interval,
            coding=holding.cut_coding,
        )
        holding.call = 0
        state.transfers.append(Transfer(holding.number, id.number))
