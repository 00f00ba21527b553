"""A learner's side of the rounds: when it copies, uploads and installs fragments of the model.

The model is merged one *fragment* at a time. In each round the syncer *calls* a fragment. The
learner *cuts* it (copies it, to make a pseudo-gradient), and later *installs* the merged version.
*Work* is what training has changed since the installed version (the *base*), counted in tokens.
Work is *open* until it is in a pseudo-gradient. A `Holding` is the learner's state for one
fragment. `LearnerCore` drives these stages:

    the syncer calls          -> order a cut          `cuts.py`
    the loop copied it        -> upload it            `uploads.py`
    a version is announced    -> download it          `downloads.py`
    the version has arrived   -> order the install    `installs.py`
    the loop installed it     -> count the tokens     `ledger.py`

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
from atoll.core.learner import last_cut
from atoll.core.learner.cuts import LearnerCuts
from atoll.core.learner.downloads import LearnerDownloads
from atoll.core.learner.installs import LearnerInstalls
from atoll.core.learner.state import Holding, LearnerState
from atoll.core.learner.uploads import LearnerUploads
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings


class LearnerFragments:
    """Coordinates a learner's cuts, uploads, downloads and installs."""

    def __init__(self, settings: ProtocolSettings, state: LearnerState, out: fx.Outbox):
        self.settings = settings
        self.state = state
        self.downloads = LearnerDownloads(settings, state, out)
        self.uploads = LearnerUploads(settings, state, out)
        self._cuts = LearnerCuts(settings, state, out)
        self._installs = LearnerInstalls(settings, state, out, self._cuts, self.uploads)
        self._out = out

    def proceed(self) -> None:
        """Order everything that is now possible. Runs after every event."""
        self.downloads.order_fetches()
        self._installs.order_installs()
        self._cuts.order_cuts()
        self.uploads.order_uploads()

    # ------------------------------------------------------------ news from the syncer

    def is_valid(self, news: msg.FragmentNews) -> bool:
        """Whether a correctly working syncer could have sent this news about a fragment."""
        if self.state.holding(news.fragment) is None or news.version < 0 or news.call < 0:
            return False
        # The news says that this learner's pseudo-gradient `merged_number` is in version
        # `merged_in`. `next_number` is the number that its next pseudo-gradient will get.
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
            self._cuts.on_call(fragment)

    def _on_version(self, news: msg.FragmentNews) -> None:
        """Record a fragment's newest version, and the learner's last merged pseudo-gradient."""
        holding = self.state.holdings[news.fragment]
        if news.version > holding.latest:
            holding.latest, holding.digest = news.version, news.digest
            holding.announced_s = self.state.now_s
        if news.merged_in > holding.merged_in:
            holding.merged_number, holding.merged_in = news.merged_number, news.merged_in

    # ------------------------------------------------------------ news from the loop

    def carried_out(self, event: ev.StepBoundary, has_stepped: bool) -> None:
        """The loop reports which orders it carried out. It installs before it cuts."""
        for fragment in event.installs:
            holding = self.state.holding(fragment)
            if holding is not None and holding.install is not None:
                self._installs.on_installed(holding, holding.install)
        for fragment in event.cuts:
            holding = self.state.holding(fragment)
            if holding is not None and holding.cut is not None:
                self._cuts.on_cut_taken(holding, holding.cut, has_stepped)

    # ------------------------------------------------------------ leaving and rejoining

    def request_last_cuts(self) -> None:
        """The loop has ended: take a last pseudo-gradient of every fragment with open work."""
        for holding in self.state.holdings:
            last_cut.request(holding, self.state)

    @property
    def has_sent_everything(self) -> bool:
        """Whether a leaving learner has nothing left to send."""
        if not self.state.has_run_begun:
            return False  # its cuts have to wait for version 0, which it may be sending itself
        for holding in self.state.holdings:
            if self._cuts.can_cut(holding) or last_cut.must_wait(holding, self.state):
                return False  # it has a cut to take, now or later
            if last_cut.may_be_refused(holding, self.state):
                return False  # an earlier pseudo-gradient may still be merged instead of the last
        return not self.state.transfers and not self._cuts.num_ordered()

    def start_over(self) -> None:
        """The learner (re)joins: drop all earlier state, and download every fragment again."""
        self.cancel_all(Reason("died"))
        self.state.holdings = [Holding(holding.number) for holding in self.state.holdings]

    def cancel_all(self, reason: Reason) -> None:
        """Cancel everything that is ordered or being sent."""
        for holding in self.state.holdings:
            if holding.cut is not None or holding.install is not None:  # the loop has an order
                holding.cut = holding.install = None
                self._out.add(fx.Withdraw(holding.number, reason))
            for pseudo_gradient in holding.ledger.outstanding:  # those in flight
                self.uploads.forget(pseudo_gradient, reason)

    # ------------------------------------------------------------ retries

    def next_deadline_s(self) -> float:
        """When the next failed upload or download may be retried."""
        uploads_at_s = [transfer.retry_at_s for transfer in self.state.transfers]
        return min([*uploads_at_s, *(holding.fetch_retry_at_s for holding in self.state.holdings)])

    def tick(self) -> None:
        """Allow the retries whose pause is over. A `retry_at_s` of `NEVER` means no pause."""
        for holding in self.state.holdings:
            if holding.fetch_retry_at_s <= self.state.now_s:
                holding.fetch_retry_at_s = NEVER
        for transfer in self.state.transfers:
            if transfer.retry_at_s <= self.state.now_s:
                transfer.retry_at_s = NEVER
