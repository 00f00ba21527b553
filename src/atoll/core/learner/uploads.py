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
are kept. They are numbered in order, and `merged_number` is the last that the syncer has merged.

This code does no I/O. It adds effects (`fx`) to an outbox, the *driver* carries them out, and the
results come back as events (`ev`). `msg` has the syncer's messages.
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import messages as msg
from atoll.core.backoff import next_pause_s
from atoll.core.events import NEVER
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.core.learner import last_cut
from atoll.core.learner.state import NON_FINITE, LearnerState, Transfer
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings

LATE_CODES = ("too_old", "stale")
"""Reason codes for work that arrived too late."""
ALREADY_COUNTED = "counted"
"""The reason code for a pseudo-gradient with work that the syncer has already merged or dropped."""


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
        if not self.state.linked:  # no connection to the syncer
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
        if self._is_current(event.id):
            self._end_transfer(event.id.number)
            # The syncer has accepted the values, so any streak of NaN uploads is over.
            self.state.num_non_finite = self.state.non_finite_step = 0

    def upload_failed(self, event: ev.UploadFailed) -> None:
        """An upload failed. Retry later, unless the failure is final or the pseudo-gradient is
        obsolete.
        """
        if not self._is_current(event.id):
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
            # It, or a later one, is in a version that isn't installed yet. The install needs the
            # merged pseudo-gradient, and then forgets the older ones too.
            return
        self._drop(fate.fragment, fate.number, Reason(fate.code, fate.sentence))

    def _drop(self, fragment: int, number: int, reason: Reason) -> None:
        """Give up on a pseudo-gradient. Its work goes into the next one, unless an install has
        overwritten it in the parameters.
        """
        holding = self.state.holdings[fragment]
        if holding.install is not None and holding.install.merged_number == number:
            return  # it was merged after all, and an install that is under way still needs it
        pseudo_gradient = holding.ledger.withdraw(number, reason.code)
        if pseudo_gradient is None:
            return
        self.forget(pseudo_gradient, reason)
        if reason.code == ALREADY_COUNTED:
            # The rest of its work is unsent again. If the learner is leaving, there may be no next
            # pseudo-gradient to carry it, so ask for a final one.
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
            if not self.state.non_finite_step:  # a streak of NaN uploads begins
                self.state.non_finite_step = pseudo_gradient.at_step
            self.state.num_non_finite += 1

    def forget(self, pseudo_gradient: PseudoGradient, reason: Reason) -> None:
        """Stop uploading a pseudo-gradient, and have the driver discard its copy."""
        self._end_transfer(pseudo_gradient.id.number)
        self._out.add(fx.Forget(pseudo_gradient.id, pseudo_gradient.fragment, reason))

    def _is_current(self, id: PseudoGradientId) -> bool:
        """Whether the learner has made this pseudo-gradient since it last joined the run."""
        return self.state.is_mine(id.learner, id.incarnation)

    def _end_transfer(self, number: int) -> None:
        self.state.transfers = [
            transfer for transfer in self.state.transfers if transfer.number != number
        ]
