"""Decides when a learner *installs* a downloaded version of a fragment into its parameters.

`order_installs` runs after every event. The training loop carries out the orders at its next
*boundary*, the moment between two steps, and `on_installed` then updates the token counts.
`install_rule.py` decides what an install does to the learner's own *work*, which is what training
has changed since the previous install. Work is *open* until it is in a pseudo-gradient.

A `Holding` is the learner's state for one fragment. Its `latest`, `fetched` and `base` are the
newest announced, downloaded and installed versions; -1 means none.
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core.learner import install_rule, last_cut
from atoll.core.learner.cuts import LearnerCuts
from atoll.core.learner.state import JOINING, Holding, LearnerState
from atoll.core.learner.uploads import LearnerUploads
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings


def _versions_behind(holding: Holding) -> int:
    """How many versions the downloaded one is ahead of the installed one."""
    return holding.fetched - holding.base


class LearnerInstalls:
    """Orders a learner's installs, and records their results."""

    def __init__(
        self,
        settings: ProtocolSettings,
        state: LearnerState,
        out: fx.Outbox,
        cuts: LearnerCuts,
        uploads: LearnerUploads,
    ):
        self.settings = settings
        self.state = state
        self._out = out
        self._cuts = cuts
        self._uploads = uploads

    def order_installs(self) -> None:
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
            if would_drop_work and (holding.cut or self._cuts.can_cut(holding)):
                # Only under `unmerged = "drop"`: the install would overwrite work that the syncer
                # has just called for. So the cut comes first, and the install waits for a boundary.
                continue
            num_free -= 1
            holding.install = order
            self._out.add(order)

    def on_installed(self, holding: Holding, order: fx.InstallOrder) -> None:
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
                self._uploads.forget(pseudo_gradient, Reason(code))
            # The merge also settles any later pseudo-gradient, whose work is then open again.
            last_cut.request(holding, self.state)
        if order.rule == "set":  # the install has overwritten the learner's unmerged work
            holding.ledger.overwrite(self.state.steps, self.state.tokens, order.reason.code)
