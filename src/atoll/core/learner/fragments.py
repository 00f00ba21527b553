"""A learner's part in the rounds: what it copies and installs, and what becomes of its work.

The model is merged one *fragment* at a time. In each round the syncer *calls* a fragment. The
learner *cuts* it (copies it, to make a pseudo-gradient), and later *installs* the merged version.
*Work* is what training has changed since the installed version (the *base*), counted in tokens. A
pseudo-gradient's *fate* is whether it gets merged. `LearnerCore` drives these stages:

    the syncer calls          `_called`     -> order a cut          `_order_cuts`
    the loop copied it        `_cut_taken`  -> upload it            `_order_uploads`
    a version is announced    `_announced`  -> download it          `_order_fetches`
    the version has arrived   `fetched`     -> order the install    `_order_installs`, `_receipt`
    the loop installed it     `_installed`  -> count the tokens     `ledger.py`

The training loop never waits for any of this. It picks up *orders* at its next boundary, the moment
between two steps, and reports the finished ones in a `StepBoundary` event. `proceed` runs after
every event and orders whatever is possible by then.

**What an install does to the learner's work.** An example with 100 tokens per step: the syncer
calls fragment 0 after step 4. The loop copies it after step 5. That is pseudo-gradient 1, with the
tokens 0 to 500, on top of version 0. Version 1 arrives, and is installed after step 8. What happens
to the 800 tokens depends on whether version 1 contains pseudo-gradient 1 (`_receipt`):

    contains it?  rule                     fragment 0 becomes        its tokens
    yes           receipt = "keep"         version 1 + the last 300  500 merged, 300 open
    no            unmerged = "carry"       version 1 + all 800       500 in flight, 300 open

Only the Decoupled DiLoCo paper's recipe has other rules:

    yes           receipt = "overwrite"    version 1                 500 merged, 300 dropped
    no            unmerged = "drop"        version 1                 500 in flight, 300 dropped

In flight means that the syncer has pseudo-gradient 1 and may still merge it into version 2. Open
means not sent yet. In the second row the next pseudo-gradient has all tokens from 0 on, so it
replaces number 1. Work that is carried for too long is dropped as "too_old": it would pull the
model back to where it was long ago.

**Installs come before cuts**, so that even a slow learner sends work on top of the newest version.
There are three special cases:

1. *Under "drop", an install can destroy work that the syncer has asked for.* In the last row, say
   that the next call comes before version 1 is installed. Then the cut comes first, and the install
   waits for the next boundary (`_order_installs`).
2. *Several versions can appear during one slow step.* Say that the install of version 4 is ordered,
   the step takes a minute, and by then the syncer is at version 9. The syncer would refuse a
   pseudo-gradient based on version 4 as stale, and the same would happen after every step. But
   under "carry" an install keeps the work and only swaps the version underneath it. So if version 9
   has been downloaded, the pseudo-gradient names version 9 as its base (`_base_of_next`).
3. *The last pseudo-gradient can race with a merge.* Say that the loop ends after step 8, while the
   syncer merges number 1. A last pseudo-gradient with all 800 tokens would be refused, because 500
   are already merged. So the last cut waits until the fate of number 1 is known, for at most half
   of the time allowed for leaving (`_awaits_fate`). If number 1 came late, it may wait for a whole
   round, so the last pseudo-gradient is sent at once. Then the learner stays until it hears which
   of the two counts (`_is_racing`).
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import messages as msg
from atoll.core.arithmetic import smooth, total
from atoll.core.backoff import next_pause_s
from atoll.core.events import NEVER
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.core.learner.state import (
    INSTALLED,
    JOINING,
    LAST_CUT,
    LEAVING,
    NON_FINITE,
    READING,
    TRAINING,
    Holding,
    LearnerState,
    Transfer,
)
from atoll.core.method.weights import scale_of
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings

MAX_QUEUED_UPLOADS = 2
"""One upload is being sent and one is ready. More would only go stale."""
LATE_CODES = ("too_old", "stale")
"""Reason codes for work that arrived too late."""


class LearnerFragments:
    """Orders cuts and installs, moves their bytes, and records what became of the work."""

    def __init__(self, settings: ProtocolSettings, state: LearnerState, out: fx.Outbox):
        self.settings = settings
        self.state = state
        self._out = out

    @property
    def _now_s(self) -> float:
        return self.state.now_s

    def proceed(self) -> None:
        """Order everything that is now possible. Runs after every event."""
        self._order_fetches()
        self._order_installs()
        self._order_cuts()
        self._order_uploads()

    # ------------------------------------------------------------ news from the syncer

    def is_valid(self, news: msg.FragmentNews) -> bool:
        """Whether a correctly working syncer could have sent this news about a fragment."""
        if self.state.holding(news.fragment) is None or news.version < 0 or news.call < 0:
            return False
        if news.merged_number >= self.state.next_number or news.merged_in > news.version:
            return False  # that pseudo-gradient or version doesn't exist yet
        fixed_tau = 1 if self.settings.tau == "auto" else self.settings.tau
        return 1 <= news.tau <= max(self.settings.H, fixed_tau)

    def on_news(self, news: msg.News) -> None:
        """Process news. The order matters: versions say which pseudo-gradients are merged, so they
        come before the fates of pseudo-gradients. Calls are last, because a call is answered again
        if its pseudo-gradient was refused.
        """
        for fragment in news.fragments:
            self._announced(fragment)
        for fate in news.fates:
            self._fate(fate)
        for fragment in news.fragments:
            self._called(fragment)

    def _announced(self, news: msg.FragmentNews) -> None:
        """Record a fragment's newest version, and the learner's last merged pseudo-gradient."""
        holding = self.state.holdings[news.fragment]
        if news.version > holding.latest:
            holding.latest, holding.digest = news.version, news.digest
            holding.announced_s = self._now_s
        if news.merged_in > holding.merged_in:
            holding.merged_number, holding.merged_in = news.merged_number, news.merged_in

    def _fate(self, fate: msg.Fate) -> None:
        """The syncer has refused a pseudo-gradient, or wants it resent."""
        holding = self.state.holding(fate.fragment)
        if holding is None or holding.ledger.find(fate.number) is None:
            return
        if fate.code == msg.WANTED:  # the syncer was restarted and has lost the bytes
            if self.state.transfer(fate.number) is None:
                self.state.transfers.append(Transfer(fate.fragment, fate.number))
            return
        if holding.base < holding.merged_in and fate.number <= holding.merged_number:
            return  # the pseudo-gradient was merged, and installing that version will settle it
        self._drop(fate.fragment, fate.number, Reason(fate.code, fate.sentence))

    def _called(self, news: msg.FragmentNews) -> None:
        """Record that the syncer wants a pseudo-gradient, unless this call is already answered."""
        holding = self.state.holdings[news.fragment]
        state = self.state
        if not news.call or news.call < holding.last_call:
            return
        if state.phase == LEAVING and not state.run.must_stop:
            return  # a leaving learner cuts without being called: see `_request_last_cut`
        holding.last_call, holding.latest_at_call, state.tau = news.call, news.version, news.tau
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

    # ------------------------------------------------------------ downloads

    def _order_fetches(self) -> None:
        """Download newer versions, but run only one large download at a time.

        A download restarts when the next version is out, so on a slow link parallel downloads would
        never finish. The fragments take turns. Otherwise the first fragments would be outdated
        again before the last fragments had arrived at all, and work on the last fragments would
        never be merged.
        """
        state = self.state
        if not state.has_run_begun or not state.linked or state.own_weights.status == READING:
            return
        for holding in sorted(state.holdings, key=lambda holding: holding.fetch_began_s):
            if self._should_fetch(holding):
                holding.fetching, holding.fetch_began_s = holding.latest, self._now_s
                reason = Reason(
                    "behind", f"holds {holding.base}, but the latest is {holding.latest}"
                )
                full = holding.needs_full_fetch
                fetch = fx.Fetch(holding.number, holding.latest, holding.digest, full, reason)
                self._out.add(fetch)

    def _should_fetch(self, holding: Holding) -> bool:
        state = self.state
        if holding.latest <= holding.newest_here:
            return False
        if holding.fetching >= 0 or holding.fetch_retry_at_s < NEVER:
            return False  # a download is under way, or has just failed
        if state.phase == LEAVING and not self._awaits_fate(holding):
            return False  # nobody will train on it
        is_own_version_0 = holding.fetched == 0 and state.own_weights.status == INSTALLED
        was_downloaded = holding.fetched >= 0 and not is_own_version_0
        if state.phase == JOINING and was_downloaded:
            return False  # fetch missing fragments first, so that training can start
        if not self._is_large(holding):
            return True
        return not any(other.fetching >= 0 and self._is_large(other) for other in state.holdings)

    def _is_large(self, holding: Holding) -> bool:
        """Whether the download is the whole fragment, or the changes from many versions."""
        return holding.newest_here < 0 or self._is_too_stale(holding, holding.newest_here)

    def _is_too_stale(self, holding: Holding, base: int) -> bool:
        """Whether the syncer would refuse a pseudo-gradient on top of this version."""
        return holding.latest - base > self.settings.max_staleness

    def backlog(self) -> int:
        """How many versions aren't downloaded yet, apart from each fragment's newest."""
        return total(
            max(0, holding.latest - holding.newest_here - 1) for holding in self.state.holdings
        )

    def fetched(self, event: ev.Fetched) -> None:
        """A version was downloaded, and can be installed."""
        holding = self.state.holding(event.fragment)
        if holding is None or holding.fetching < 0:
            text = f"fragment {event.fragment} was not asked for"
            self._out.refuse(self.state.name, "unasked", text)
            return
        # Joining fetches all fragments together, which skews the timing.
        if holding.base >= 0 and self.state.phase != JOINING:
            self.state.fetch_s = smooth(self.state.fetch_s, self._now_s - holding.announced_s)
        holding.fetching, holding.needs_full_fetch = -1, False
        holding.fetched = max(holding.fetched, event.version)

    def fetch_failed(self, event: ev.FetchFailed) -> None:
        """A download failed. Try again after a pause."""
        holding = self.state.holding(event.fragment)
        if holding is None or holding.fetching < 0:
            return
        holding.fetching, holding.needs_full_fetch = -1, event.full
        holding.fetch_retry_at_s = self._now_s + self.settings.retry_s
        self._out.note("fetch_failed", f"fragment {event.fragment}: {event.why}")

    # ------------------------------------------------------------ installs

    def _order_installs(self) -> None:
        """Order installs, but only a few per boundary, because each one delays the loop. The
        fragments furthest behind go first, or a slow learner would never get to the last ones.
        """
        limit = self.settings.installs_at_a_boundary(self.state.tau)
        if self.state.phase == JOINING:
            limit = self.settings.P
        ordered = [holding for holding in self.state.holdings if holding.install is not None]
        num_free = limit - len(ordered)
        # `max`: the learner's own weights are installed as version 0 before that is announced.
        waiting = [
            holding
            for holding in self.state.holdings
            if holding.install is None and holding.base < holding.fetched <= max(0, holding.latest)
        ]
        waiting.sort(key=lambda each: (each.base - each.fetched, each.announced_s, each.number))
        for holding in waiting:
            if num_free <= 0:
                return
            order = self._receipt(holding)
            has_work = holding.ledger.open_tokens(self.state.tokens) > 0
            would_drop_work = order.reason.code == "unmerged" and has_work
            if would_drop_work and (holding.cut or self._can_cut(holding)):
                continue  # the cut comes first: case 1 in the module docstring
            num_free -= 1
            holding.install = order
            self._out.add(order)

    def _receipt(self, holding: Holding) -> fx.InstallOrder:
        """The order for installing the downloaded version: "set" overwrites the learner's unmerged
        work, and "keep" preserves it. See the table in the module docstring.
        """
        settings, ledger, scale = self.settings, holding.ledger, 0.0
        own = None  # the learner's pseudo-gradient in the new version, if there is one
        if holding.base < holding.merged_in <= holding.fetched:
            own = ledger.find(holding.merged_number)
        if holding.base < 0 or self.state.phase == JOINING:
            rule, code = "set", "joined"
        elif own is not None and settings.receipt == "overwrite":
            rule, code = "set", "overwritten"
        elif own is not None:
            rule, code = "keep", "merged"
            # Under "drop", an earlier install may have overwritten that work already.
            if ledger.is_in_parameters(own):
                scale = scale_of(own, holding.merged_in - 1, settings)
        elif settings.unmerged == "drop":
            rule, code = "set", "unmerged"
        elif self._is_too_old(holding):
            rule, code = "set", "too_old"
        else:
            rule, code = "keep", "carried"
        merged = own.id.number if own is not None else 0
        reason = Reason(code, f"version {holding.fetched} of fragment {holding.number}")
        return fx.InstallOrder(holding.number, holding.fetched, rule, merged, scale, reason)

    def _is_too_old(self, holding: Holding) -> bool:
        """Whether to stop carrying work because it covers too many steps, and the syncer has
        refused it or would refuse it.

        The number of steps alone isn't enough. After an hour without a network, the learner's first
        pseudo-gradient may well be merged.
        """
        ledger = holding.ledger
        age_steps = self.state.steps - ledger.origin_step
        if age_steps <= self.settings.age_limit_steps(self.state.run.sync_interval):
            return False
        was_refused = holding.last_cut_origin == ledger.origin and not ledger.is_covered
        return was_refused or holding.fetched - holding.base > self.settings.max_staleness

    def _installed(self, holding: Holding, order: fx.InstallOrder) -> None:
        """The loop has installed a version: update the base and the ledger."""
        if order.reason.code == "too_old":
            # The other fragments lose about the same tokens, each with its own install.
            num_lost = holding.ledger.open_tokens(self.state.tokens)
            text = (
                f"up to {num_lost:,} tokens of training were lost: "
                f"they arrived too late, after {order.version - holding.base} more merges of "
                f"fragment {holding.number}"
            )
            self._out.note(order.reason.code, text)
        holding.install, holding.base = None, order.version
        if order.merged_number:
            for pseudo_gradient in holding.ledger.merge(order.merged_number):
                code = "merged" if pseudo_gradient.id.number == order.merged_number else "replaced"
                self._forget(pseudo_gradient, Reason(code))
            # The merge also settles any later pseudo-gradient, whose work is then open again.
            self._request_last_cut(holding)
        if order.rule == "set":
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
            waiting = [holding for holding in waiting if not self._awaits_fate(holding)]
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
        return len([holding for holding in self.state.holdings if holding.cut is not None])

    def _can_cut(self, holding: Holding) -> bool:
        """Whether there is a call, and a cut at the next boundary could be merged."""
        if not holding.call or holding.cut is not None:
            return False
        if holding.next_base < 0 or not self.state.has_run_begun:
            return False
        is_unsettled = holding.ledger.find(holding.merged_number) is not None
        if is_unsettled and holding.merged_in > holding.next_base:
            return False  # this work is merged already, in a version that isn't installed yet
        # The call is repeated after each refusal, so hopeless pseudo-gradients would fill the
        # uplink.
        base, num_steps = self._base_of_next(holding), self.state.steps - holding.ledger.origin_step
        is_too_old = self.settings.is_too_old(
            holding.latest - base, num_steps, self.state.run.sync_interval
        )
        return not is_too_old and not self._is_too_stale(holding, base)

    def _base_of_next(self, holding: Holding) -> int:
        """The base version of the next pseudo-gradient: case 2 in the module docstring."""
        will_be_carried = (
            holding.fetched > holding.next_base and self._receipt(holding).reason.code == "carried"
        )
        return holding.fetched if will_be_carried else holding.next_base

    def _cut_taken(self, holding: Holding, id: PseudoGradientId) -> None:
        """The loop has copied a fragment: record the pseudo-gradient, and queue its upload."""
        state, ledger = self.state, holding.ledger
        holding.cut = None
        if state.tokens <= ledger.origin or state.steps <= ledger.origin_step:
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
            base=self._base_of_next(holding),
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
                self._installed(holding, holding.install)
        for fragment in event.cuts:
            holding = self.state.holding(fragment)
            if holding is not None and holding.cut is not None:
                self._cut_taken(holding, holding.cut)

    # ------------------------------------------------------------ uploads

    def pseudo_gradients(self) -> tuple[tuple[PseudoGradient, ...], tuple[PseudoGradient, ...]]:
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

    def _order_uploads(self) -> None:
        if not self.state.linked:
            return
        for transfer in self.state.transfers:
            if transfer.is_active or transfer.retry_at_s < NEVER:
                continue
            pseudo_gradient = self.state.holdings[transfer.fragment].ledger.find(transfer.number)
            assert pseudo_gradient is not None, "a transfer ends with its pseudo-gradient"
            transfer.is_active = True
            self._out.add(fx.Upload(pseudo_gradient, Reason("upload", f"{pseudo_gradient.id}")))

    def uploaded(self, event: ev.Uploaded) -> None:
        """The syncer has the bytes of a pseudo-gradient."""
        if self.state.is_mine(event.id.learner, event.id.incarnation):
            self._end_transfer(event.id.number)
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
        transfer.retry_at_s = self._now_s + transfer.pause_s

    def _drop(self, fragment: int, number: int, reason: Reason) -> None:
        """A pseudo-gradient won't be merged. Its work is open again, if the parameters have it."""
        holding = self.state.holdings[fragment]
        if holding.install is not None and holding.install.merged_number == number:
            return  # the pseudo-gradient was merged, and that version is about to be installed
        pseudo_gradient = holding.ledger.drop(number, reason.code)
        if pseudo_gradient is None:
            return
        self._forget(pseudo_gradient, reason)
        if reason.code == "counted":  # an earlier pseudo-gradient with some of its work was merged
            self._request_last_cut(holding)
        # Late work that is still in the parameters goes into the next pseudo-gradient, so it needs
        # no message. If it is lost after all, `_installed` says so.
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

    def _forget(self, pseudo_gradient: PseudoGradient, reason: Reason) -> None:
        self._end_transfer(pseudo_gradient.id.number)
        self._out.add(fx.Forget(pseudo_gradient.id, pseudo_gradient.fragment, reason))

    def _end_transfer(self, number: int) -> None:
        self.state.transfers = [
            transfer for transfer in self.state.transfers if transfer.number != number
        ]

    # ------------------------------------------------------------ the end of a life

    def leave(self) -> None:
        """The loop has ended: take a last pseudo-gradient of every fragment with open work."""
        for holding in self.state.holdings:
            self._request_last_cut(holding)

    def _request_last_cut(self, holding: Holding) -> None:
        """If the learner is leaving, request a cut of its open work without waiting for a call."""
        has_work = holding.ledger.open_tokens(self.state.tokens) > 0
        if self.state.phase == LEAVING and has_work and holding.cut is None:
            holding.call = LAST_CUT

    def _awaits_fate(self, holding: Holding) -> bool:
        """Whether a leaving learner's last cut has to wait for the previous pseudo-gradient's fate
        (case 3 in the module docstring). If the previous one was merged, its version has to be
        installed first.
        """
        if not holding.call or holding.cut is not None or self._now_s >= self.state.settle_at_s:
            return False
        if holding.ledger.open_tokens(self.state.tokens) == 0:
            return False
        # If no version has come out since a pseudo-gradient's call and its base, the next version
        # may contain that pseudo-gradient. A fragment isn't called while it is being merged,
        # though.
        may_be_merging = holding.call == LAST_CUT and any(
            min(each.base, holding.latest_at_call) >= holding.latest
            for each in holding.ledger.outstanding_in_parameters
        )
        return may_be_merging or holding.base < holding.merged_in

    def _is_racing(self, holding: Holding) -> bool:
        """Whether an earlier pseudo-gradient may still be merged instead of the last one (case 3 in
        the module docstring).
        """
        rivals = holding.ledger.outstanding_in_parameters
        if len(rivals) < 2 or self._now_s >= self.state.settle_at_s:
            return False
        return rivals[-1].id.number > holding.merged_number

    @property
    def has_sent_everything(self) -> bool:
        """Whether a leaving learner has nothing left to send."""
        if not self.state.has_run_begun:
            return False  # its cuts have to wait for version 0, which it may be sending itself
        for holding in self.state.holdings:
            if self._can_cut(holding) or self._awaits_fate(holding) or self._is_racing(holding):
                return False
        return not self.state.transfers and not self._num_cuts()

    def start_over(self) -> None:
        """Drop everything from the earlier life, and download every fragment again."""
        self.end(Reason("died"))
        self.state.holdings = [Holding(holding.number) for holding in self.state.holdings]

    def end(self, reason: Reason) -> None:
        """Cancel everything that is ordered or being sent."""
        for holding in self.state.holdings:
            if holding.cut is not None or holding.install is not None:
                holding.cut = holding.install = None
                self._out.add(fx.Withdraw(holding.number, reason))
            for pseudo_gradient in holding.ledger.outstanding:
                self._forget(pseudo_gradient, reason)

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
