"""Uploads a learner's pseudo-gradients, and handles those that won't be merged.

`cuts.py` makes a pseudo-gradient from the learner's *work* (what training has changed) on one
fragment of the model, and queues a `Transfer` for it. The learner keeps the pseudo-gradient until
one of the last two rows applies:

    the upload succeeds            the transfer ends                             `uploaded`
    it fails                       it is retried after a growing pause           `upload_failed`
    the syncer has lost the bytes  a new transfer is queued                      `on_fate`
    it is refused, or can't be     its work goes into the next pseudo-gradient,  `_drop`
      uploaded at all                unless an install has overwritten it
    it is merged                   it is forgotten once that version is          `forget`
                                     *installed* (applied to the parameters)

A `Holding` is the learner's state for one fragment. Its `ledger` lists the pseudo-gradients that
are kept.
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import messages as msg
from atoll.core.backoff import next_pause_s
from atoll.core.events import NEVER
from atoll.core.ids import PseudoGradient
from atoll.core.learner import last_cut
from atoll.core.learner.state import NON_FINITE, LearnerState, Transfer
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings

LATE_CODES = ("too_old", "stale")
"""Reason codes for work that arrived too late."""


class LearnerUploads:
    """Orders a learner's uploads, and records their results."""

    def __init__(self, settings: ProtocolSettings, state: LearnerState, out: fx.Outbox):
        self.settings = settings
        self.state = state
        self._out = out

    def sending_and_sent(self) -> tuple[tuple[PseudoGradient, ...], tuple[PseudoGradient, ...]]:
        """The pseudo-gradients being uploaded, and the uploaded ones whose fate isn't known yet."""
        uploading = {transfer.number for transfer in self.state.transfers}
        sending, sent = [], []
        for holding in self.state.holdings:
            for pseudo_gradient in holding.ledger.outstanding:
                if pseudo_gradient.id.number in uploading:
                    sending.append(pseudo_gradient)
                elif pseudo_gradient.id.number > holding.merged_number:  # the others are merged
                    sent.append(pseudo_gradient)
        return tuple(sending), tuple(sent)

    def order_uploads(self) -> None:
        """Start the queued uploads, except those that are pausing after a failure."""
        if not self.state.linked:
            return
        for transfer in self.state.transfers:
            is_pausing = transfer.retry_at_s < NEVER  # until `LearnerFragments.tick` resets it
            if transfer.is_active or is_pausing:
                continue
            pseudo_gradient = self.state.holdings[transfer.fragment].ledger.find(transfer.number)
            assert pseudo_gradient is not None, "a transfer ends with its pseudo-gradient"
            transfer.is_active = True
            self._out.add(fx.Upload(pseudo_gradient, Reason("upload", f"{pseudo_gradient.id}")))

    def uploaded(self, event: ev.Uploaded) -> None:
        """The syncer has the bytes of a pseudo-gradient."""
        if self.state.is_mine(event.id.learner, event.id.incarnation):
            self._end_transfer(event.id.number)
            # The syncer has accepted the values, so any streak of NaN uploads is over.
            self.state.num_non_finite = self.state.non_finite_step = 0

    def upload_failed(self, event: ev.UploadFailed) -> None:
        """An upload failed. Retry later, unless the failure is final or the pseudo-gradient is
        obsolete.
        """
        if not self.state.is_mine(event.id.learner, event.id.incarnation):
            return
        transfer = self.state.transfer(event.id.number)
        if transfer is None:
            return
        if event.final:
            self._drop(transfer.fragment, event.id.number, Reason(event.code, event.why))
            return
        transfer.is_active = False
        transfer.pause_s = next_pause_s(transfer.pause_s, self.settings.retry_s)
        transfer.retry_at_s = self.state.now_s + transfer.pause_s

    def on_fate(self, fate: msg.Fate) -> None:
        """The syncer has refused a pseudo-gradient, or wants it resent."""
        holding = self.state.holding(fate.fragment)
        if holding is None or holding.ledger.find(fate.number) is None:
            return
        if fate.code == msg.WANTED:  # the syncer was restarted and has lost the bytes
            if self.state.transfer(fate.number) is None:
                self.state.transfers.append(Transfer(fate.fragment, fate.number))
            return
        if holding.is_merge_uninstalled and fate.number <= holding.merged_number:
            return  # the pseudo-gradient was merged, and installing that version will settle it
        self._drop(fate.fragment, fate.number, Reason(fate.code, fate.sentence))

    def _drop(self, fragment: int, number: int, reason: Reason) -> None:
        """A pseudo-gradient won't be merged. Its work is open again, if the parameters have it."""
        holding = self.state.holdings[fragment]
        if holding.install is not None and holding.install.merged_number == number:
            return  # the pseudo-gradient was merged, and that version is about to be installed
        pseudo_gradient = holding.ledger.withdraw(number, reason.code)
        if pseudo_gradient is None:
            return
        self.forget(pseudo_gradient, reason)
        if reason.code == "counted":  # an earlier pseudo-gradient with some of its work was merged
            last_cut.request(holding, self.state)
        # Late work that is still in the parameters goes into the next pseudo-gradient, so it needs
        # no message. If it is lost after all, the install that overwrites it says so.
        is_carried = reason.code in LATE_CODES and holding.ledger.is_in_parameters(pseudo_gradient)
        if not is_carried:
            self._out.note(
                reason.code,
                f"{pseudo_gradient.id} was not merged ({pseudo_gradient.tokens:,} tokens): "
                f"{reason.sentence}",
            )
        if reason.code == NON_FINITE:
            self.state.non_finite_step = self.state.non_finite_step or pseudo_gradient.at_step
            self.state.num_non_finite += 1

    def forget(self, pseudo_gradient: PseudoGradient, reason: Reason) -> None:
        """Stop uploading a pseudo-gradient, and have the driver discard its copy."""
        self._end_transfer(pseudo_gradient.id.number)
        self._out.add(fx.Forget(pseudo_gradient.id, pseudo_gradient.fragment, reason))

    def _end_transfer(self, number: int) -> None:
        self.state.transfers = [
            transfer for transfer in self.state.transfers if transfer.number != number
        ]
