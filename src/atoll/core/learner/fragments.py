"""A learner's side of the rounds: when it copies, uploads and installs fragments of the model.

The model is merged one *fragment* at a time. In each round the syncer *calls* a fragment. The
learner *cuts* it (copies it, to make a pseudo-gradient), and later *installs* the merged version.
*Work* is what training has changed since the installed version (the *base*), counted in tokens.
Work is *open* until it is in a pseudo-gradient. A `Holding` is the learner's state for one
fragment. `LearnerCore` drives these stages:

    the syncer calls          `_on_call`       -> order a cut          `_order_cuts`
    the loop copied it        `_on_cut_taken`  -> upload it            `uploads.py`
    a version is announced    `_on_version`    -> download it          `downloads.py`
    the version has arrived                    -> order the install    `_order_installs`
    the loop installed it     `_on_installed`  -> count the tokens     `ledger.py`

The training loop never waits for any of this. It picks up *orders* at its next *boundary*, the
moment between two steps, and reports the finished ones in a `StepBoundary` event. `proceed` runs
after every event and orders whatever is possible by then.

**Installs come before cuts**, so that even a slow learner sends work on top of the newest version.
An install normally *carries* unmerged work over to the new version (`install_rule.py`). So if the
syncer refuses a pseudo-gradient, nothing is lost: the next one includes the same work. A learner
that is leaving has no next round, so it cuts without being called (`last_cut.py`).

Rounds and pseudo-gradients are numbered from 1, so 0 means none. Versions are numbered from 0, so
-1 means none.
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import messages as msg
from atoll.core.events import NEVER
from atoll.core.ids import PseudoGradientId
from atoll.core.learner import install_rule, last_cut
from atoll.core.learner.downloads import LearnerDownloads, is_too_stale
from atoll.core.learner.state import (
    JOINING,
    LAST_CUT,
    LEAVING,
    TRAINING,
    Holding,
    LearnerState,
    Transfer,
)
from atoll.core.learner.uploads import LearnerUploads
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings

MAX_QUEUED_UPLOADS = 2
"""One upload is being sent and one is ready. More would only go stale."""


def _versions_behind(holding: Holding) -> int:
    """How many versions the downloaded one is ahead of the installed one."""
    return holding.fetched - holding.base


class LearnerFragments:
    """Orders cuts and installs, and records what became of the work."""

    def __init__(self, settings: ProtocolSettings, state: LearnerState, out: fx.Outbox):
        self.settings = settings
        self.state = state
        self.downloads = LearnerDownloads(settings, state, out)
        self.uploads = LearnerUploads(settings, state, out)
        self._out = out

    @property
    def _now_s(self) -> float:
        return self.state.now_s

    def proceed(self) -> None:
        """Order everything that is now possible. Runs after every event."""
        self.downloads.order_fetches()
        self._order_installs()
        self._order_cuts()
        self.uploads.order_uploads()

    # ------------------------------------------------------------ news from the syncer

    def is_valid(self, news: msg.FragmentNews) -> bool:
        """Whether a correctly working syncer could have sent this news about a fragment."""
        if self.state.holding(news.fragment) is None or news.version < 0 or news.call < 0:
            return False
        if news.merged_number >= self.state.next_number or news.merged_in > news.version:
            return False  # that pseudo-gradient or version doesn't exist yet
        # tau is the steps from a call to the install, and H the steps between two merges.
        fixed_tau = 1 if self.settings.tau == "auto" else self.settings.tau
        return 1 <= news.tau <= max(self.settings.H, fixed_tau)

    def on_news(self, news: msg.News) -> None:
        """Process a message from the syncer.

        The order matters. Versions say which pseudo-gradients are merged, so they come before the
        *fates*, the syncer's verdicts on the others. Calls are last, because a call is answered
        again if its pseudo-gradient was refused.
        """
        for fragment in news.fragments:
            self._on_version(fragment)
        for fate in news.fates:
            self.uploads.on_fate(fate)
        for fragment in news.fragments:
            self._on_call(fragment)

    def _on_version(self, news: msg.FragmentNews) -> None:
        """Record a fragment's newest version, and the learner's last merged pseudo-gradient."""
        holding = self.state.holdings[news.fragment]
        if news.version > holding.latest:
            holding.latest, holding.digest = news.version, news.digest
            holding.announced_s = self._now_s
        if news.merged_in > holding.merged_in:
            holding.merged_number, holding.merged_in = news.merged_number, news.merged_in

    def _on_call(self, news: msg.FragmentNews) -> None:
        """Record that the syncer wants a pseudo-gradient, unless this call is already answered."""
        holding = self.state.holdings[news.fragment]
        state = self.state
        if not news.call or news.call < holding.last_call:
            return  # there is no call, or it is older than one that was already seen
        if state.phase == LEAVING and not state.run.must_stop:
            return  # it leaves a run that goes on, so it cuts without being called
        holding.last_call = news.call
        holding.latest_at_call = news.version
        state.tau = news.tau
        if state.has_stopped and holding.ledger.sent_step == state.steps:
            return  # an earlier pseudo-gradient has all of the learner's work
        # The same call may come several times. It is answered once, or again if that
        # pseudo-gradient was refused. A cut that is ordered but not taken yet answers the newest
        # call.
        is_answered = any(each.call == news.call for each in holding.ledger.outstanding)
        if holding.cut is not None or not is_answered:
            if not holding.call:
                holding.called_s = self._now_s
            holding.call = news.call

    # ------------------------------------------------------------ installs

    def _order_installs(self) -> None:
        """Order installs, but only a few per boundary, because each one delays the loop. The
        fragments furthest behind go first, or a slow learner would never get to the last ones.
        """
        limit = self.settings.installs_at_a_boundary(self.state.tau)
        if self.state.phase == JOINING:
            limit = self.settings.P  # all fragments: there is no training to delay yet
        ordered = [holding for holding in self.state.holdings if holding.install is not None]
        num_free = limit - len(ordered)
        # A version is installed once it is downloaded and announced. Version 0 needn't be announced
        # (`latest` is -1), because the learner's own weights may serve as version 0 before that.
        waiting = [
            holding
            for holding in self.state.holdings
            if holding.install is None and holding.base < holding.fetched <= max(0, holding.latest)
        ]
        waiting.sort(key=lambda each: (-_versions_behind(each), each.announced_s, each.number))
        for holding in waiting:
            if num_free <= 0:
                return
            order = install_rule.order_for(holding, self.state, self.settings)
            has_work = holding.ledger.open_tokens(self.state.tokens) > 0
            would_drop_work = order.reason.code == install_rule.UNMERGED and has_work
            if would_drop_work and (holding.cut or self._can_cut(holding)):
                # Only under `unmerged = "drop"`: the install would overwrite work that the syncer
                # has just called for. So the cut comes first, and the install waits for a boundary.
                continue
            num_free -= 1
            holding.install = order
            self._out.add(order)

    def _on_installed(self, holding: Holding, order: fx.InstallOrder) -> None:
        """The loop has installed a version: update the base and the ledger."""
        if order.reason.code == install_rule.TOO_OLD:
            # The other fragments lose about the same tokens, each with its own install.
            num_lost = holding.ledger.open_tokens(self.state.tokens)
            text = (
                f"up to {num_lost:,} tokens of training were lost: "
                f"they arrived too late, after {order.version - holding.base} more merges of "
                f"fragment {holding.number}"
            )
            self._out.note(order.reason.code, text)
        holding.install = None
        holding.base = order.version
        if order.merged_number:  # the version contains this pseudo-gradient of ours
            for pseudo_gradient in holding.ledger.merge(order.merged_number):
                code = "merged" if pseudo_gradient.id.number == order.merged_number else "replaced"
                self.uploads.forget(pseudo_gradient, Reason(code))
            # The merge also settles any later pseudo-gradient, whose work is then open again.
            last_cut.request(holding, self.state)
        if order.rule == "set":  # the install has overwritten the learner's unmerged work
            holding.ledger.give_up(self.state.steps, self.state.tokens, order.reason.code)

    # ------------------------------------------------------------ cuts

    def _order_cuts(self) -> None:
        """Answer calls as fast as uploads allow, the fragment with the most unsent work first.

        A learner on a slow link can't answer every call. If it answered in order, some fragments
        might never get a turn: calls repeat every H steps, so uploads could fall into the same
        rhythm and always pick the same fragments. Ties go to the earliest call. That way all
        learners answer in the same order, and a round that needs all of them closes a step earlier.
        """
        if self.state.phase == JOINING:
            return
        waiting = [holding for holding in self.state.holdings if self._can_cut(holding)]
        if self.state.phase == LEAVING:
            waiting = [
                holding for holding in waiting if not last_cut.must_wait(holding, self.state)
            ]
        waiting.sort(
            key=lambda holding: (-holding.ledger.open_tokens(self.state.tokens), holding.called_s)
        )
        num_queued = self._num_cuts() + len(self.state.transfers)
        for holding in waiting[: max(0, MAX_QUEUED_UPLOADS - num_queued)]:
            holding.cut = PseudoGradientId(
                self.state.name, self.state.incarnation, self.state.next_number
            )
            holding.cut_coding = self.state.coding
            self.state.next_number += 1
            reason = Reason(
                "leaving" if holding.call == LAST_CUT else "called", f"round {holding.call}"
            )
            self._out.add(fx.CutOrder(holding.number, holding.cut, reason, holding.cut_coding))

    def _num_cuts(self) -> int:
        """How many cuts are ordered, but not taken yet."""
        return len([holding for holding in self.state.holdings if holding.cut is not None])

    def _can_cut(self, holding: Holding) -> bool:
        """Whether there is a call, and a cut at the next boundary could be merged."""
        if not holding.call or holding.cut is not None:
            return False
        if holding.next_base < 0 or not self.state.has_run_begun:
            return False  # there is no version to take the difference from yet
        is_merge_uninstalled = (
            holding.ledger.find(holding.merged_number) is not None
            and holding.merged_in > holding.next_base
        )
        if is_merge_uninstalled:
            # Some of the work is merged into a version that won't be installed by the next
            # boundary. A cut would include that work again, and the syncer would refuse it.
            return False
        # Don't cut what the syncer would refuse as too late. It repeats the call after each
        # refusal, so such pseudo-gradients would fill the uplink.
        base = self._base_of_next_cut(holding)
        staleness = holding.latest - base
        num_unmerged_steps = self.state.steps - holding.ledger.origin_step
        is_too_old = self.settings.is_too_old(
            staleness, num_unmerged_steps, self.state.run.sync_interval
        )
        return not is_too_old and not is_too_stale(holding, base, self.settings)

    def _base_of_next_cut(self, holding: Holding) -> int:
        """The version that the next pseudo-gradient names as its base.

        That is usually the version that is installed after the next boundary. But say that the
        install of version 4 is ordered, the step takes a minute, and by then the syncer is at
        version 9. It would refuse work on top of version 4 as stale, and the same would happen
        after every step. An install that carries the work only swaps the version underneath it. So
        if version 9 is downloaded and will be installed that way, version 9 is named.
        """
        if holding.fetched <= holding.next_base:
            return holding.next_base
        order = install_rule.order_for(holding, self.state, self.settings)
        return holding.fetched if order.reason.code == install_rule.CARRIED else holding.next_base

    def _on_cut_taken(self, holding: Holding, id: PseudoGradientId) -> None:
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
            if state.phase != TRAINING or state.has_stopped:  # there is no next step
                holding.call = 0
            return
        holding.last_cut_origin = ledger.origin
        ledger.cut(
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

    def carried_out(self, event: ev.StepBoundary) -> None:
        """The loop reports which orders it carried out. It installs before it cuts."""
        for fragment in event.installs:
            holding = self.state.holding(fragment)
            if holding is not None and holding.install is not None:
                self._on_installed(holding, holding.install)
        for fragment in event.cuts:
            holding = self.state.holding(fragment)
            if holding is not None and holding.cut is not None:
                self._on_cut_taken(holding, holding.cut)

    # ------------------------------------------------------------ leaving and rejoining

    def leave(self) -> None:
        """The loop has ended: take a last pseudo-gradient of every fragment with open work."""
        for holding in self.state.holdings:
            last_cut.request(holding, self.state)

    @property
    def has_sent_everything(self) -> bool:
        """Whether a leaving learner has nothing left to send."""
        if not self.state.has_run_begun:
            return False  # its cuts have to wait for version 0, which it may be sending itself
        for holding in self.state.holdings:
            if self._can_cut(holding) or last_cut.must_wait(holding, self.state):
                return False
            if last_cut.may_be_refused(holding, self.state):
                return False
        return not self.state.transfers and not self._num_cuts()

    def start_over(self) -> None:
        """The learner (re)joins: drop all earlier state, and download every fragment again."""
        self.end(Reason("died"))
        self.state.holdings = [Holding(holding.number) for holding in self.state.holdings]

    def end(self, reason: Reason) -> None:
        """Cancel everything that is ordered or being sent."""
        for holding in self.state.holdings:
            if holding.cut is not None or holding.install is not None:
                holding.cut = holding.install = None
                self._out.add(fx.Withdraw(holding.number, reason))
            for pseudo_gradient in holding.ledger.outstanding:
                self.uploads.forget(pseudo_gradient, reason)

    # ------------------------------------------------------------ retries

    def next_deadline_s(self) -> float:
        """When the next failed upload or download may be retried."""
        uploads_at_s = [transfer.retry_at_s for transfer in self.state.transfers]
        return min([*uploads_at_s, *(holding.fetch_retry_at_s for holding in self.state.holdings)])

    def tick(self) -> None:
        """Allow the retries whose pause is over."""
        for holding in self.state.holdings:
            if holding.fetch_retry_at_s <= self._now_s:
                holding.fetch_retry_at_s = NEVER
        for transfer in self.state.transfers:
            if transfer.retry_at_s <= self._now_s:
                transfer.retry_at_s = NEVER
