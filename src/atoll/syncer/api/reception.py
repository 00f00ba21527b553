"""Checks learners' control messages, from a WebSocket or the mailbox, and passes them to the core.

The core (the syncer's state machine) knows nothing about access control. So each message's *pass*,
the credential in the learner's invite, is checked here first, and invites are revoked here.

A `Link` is the control connection of one learner process, and `run.tell` gives the core an event.
An invite is for one name, or for a pattern such as `gpu-*`. A *guest* is an untrusted learner.
Everything runs on the control thread, except for `count_traffic`.
"""

from __future__ import annotations

import time
from concurrent.futures import Future
from fnmatch import fnmatchcase

from atoll.common.protocol.frames import decode, encode
from atoll.common.protocol.passes import ANYBODY, Pass
from atoll.common.store.log.entries import Revoked
from atoll.core import events as ev
from atoll.core.messages import LearnerReport
from atoll.core.method.news import refusal_for
from atoll.core.reasons import Reason
from atoll.core.states import AWAY
from atoll.syncer import Refusal
from atoll.syncer.allowance import CHEAP_S, COSTLY_S, PRICE_PER_BYTE_S, TimeAccount
from atoll.syncer.driver import SyncerDriver
from atoll.syncer.link import GOING_AWAY, REFUSED, Link

REVOKED = "its invite was revoked"
DECODE_TIME_FACTOR = 10
"""A message is charged this many times the CPU time that it took to decode."""


class Reception:
    """Lets learners' messages through to the driver, as far as their invites allow."""

    def __init__(self, driver: SyncerDriver) -> None:
        self.driver = driver
        self._context = driver.context

    async def receive(self, link: Link, frame: str, account: TimeAccount) -> None:
        """Decode a learner's message, queue it for the core, and charge the sender's rate limit.
        Raises WireError if it is malformed.
        """
        began_s = time.thread_time()
        report = decode(frame, LearnerReport)
        took_s = time.thread_time() - began_s
        self._context.control.ask(self._deliver, link, report)  # queues the call, without waiting
        # The rate limit is a budget of the syncer's time, so prices are in seconds. The highest of
        # three applies: a flat one, one for decoding, and (only for a guest) one for the size.
        asks_to_join = not report.incarnation  # a learner gets an incarnation number on joining
        flat_price_s = COSTLY_S if asks_to_join else CHEAP_S
        num_bytes = len(frame.encode()) if link.pass_.is_guest else 0
        price_s = max(flat_price_s, DECODE_TIME_FACTOR * took_s, PRICE_PER_BYTE_S * num_bytes)
        await account.spend(price_s)  # sleeps while the sender is over its budget

    def _deliver(self, link: Link, report: LearnerReport) -> None:
        """Give a decoded message to the core if its pass is valid, and otherwise refuse the
        learner.
        """
        run = self.driver.open_run()
        try:
            self._context.revocations.check(link.pass_, report.learner)
            self.check_invite(report.learner, link.pass_, may_join=True)
            self.driver.links.register(link, report, run.names_in_use)  # if it is a new link
        except Refusal as error:
            self._context.notes.refused(report.learner, Reason(error.code, error.sentence))
            self._refuse(link, report, error)
        else:
            self.update_guest_status(report.learner, link.pass_)
            run.tell(report)

    def check_invite(self, learner: str, pass_: Pass, may_join: bool = False) -> None:
        """Keep a guest with an invite such as `gpu-*` from acting as another site's `gpu-1`.

        Raises Refusal unless the learner is connected with this invite. With `may_join`, a name
        that isn't connected at all is accepted too.
        """
        is_pattern = ANYBODY in pass_.name  # `ANYBODY` is the wildcard, "*"
        if not pass_.is_guest or not is_pattern:
            return
        link = self.driver.link_of(learner)
        is_allowed = may_join if link is None else link.pass_.name == pass_.name
        if not is_allowed:
            text = f"{learner} isn't connected with this invite: is another site using that name?"
            raise Refusal(503, "other_invite", text, retry_s=1)

    def update_guest_status(self, learner: str, pass_: Pass) -> None:
        """Update the learner's guest status in the core, which may not know it after a restart."""
        run = self.driver.open_run()
        # The core maps each guest to its limit of tokens per step, and doesn't list other learners.
        guest_tokens = pass_.tokens if pass_.is_guest else None
        if run.state.guests.get(learner) != guest_tokens:
            run.tell(ev.Invited(learner, pass_.is_guest, pass_.tokens))

    def _refuse(self, link: Link, report: LearnerReport, why: Refusal) -> None:
        """Tell a learner that it can't take part. If that is final, also close its connection."""
        state = self.driver.open_run().state
        is_final = why.retry_s == 0  # 0 means that trying again won't help
        reason = Reason(why.code, why.sentence)
        answer = refusal_for(
            state, report.learner, report.process, report.incarnation, reason, is_final
        )
        link.send(encode(answer))
        if is_final:
            link.close(REFUSED, f"{why.code}: {why.sentence}")

    def link_ended(self, link: Link, why: str) -> None:
        """Tell the core that a control connection has ended."""
        key = (link.learner, link.process)
        if self.driver.links.get(key) is not link:
            return  # it was replaced, or never sent a message
        del self.driver.links[key]
        run = self.driver.open_run()
        # If the syncer has closed the link itself, its own reason comes first.
        run.tell(ev.Disconnected(link.learner, link.process, link.why or why))
        if link.is_revoked:
            run.tell(ev.RetireAsked(link.learner))  # don't expect it back

    def close_all(self, why: str) -> None:
        """Close all control connections."""
        for link in self.driver.links.values():
            link.close(GOING_AWAY, why)

    def revoke(self, name: str, issued_ms: int) -> Future[None]:
        """Revoke all invites for a name. This takes effect immediately, even if the disk is full.
        The future completes when the revocation is saved.

        Passes that were issued up to now become invalid, or up to `issued_ms` if that is later.
        """
        context, run = self._context, self.driver.run
        links = [
            link for link in self.driver.links.values() if name in (link.pass_.name, link.learner)
        ]
        known_issued_ms = [issued_ms, *(link.pass_.issued_ms for link in links)]
        cutoff_ms = context.revocations.add(name, known_issued_ms)
        saved = context.log.write([Revoked(name, cutoff_ms)], then=lambda: None)
        context.notes.decided(Reason("revoked", f"the invites for {name} have been revoked"))
        self.driver.uploads.drop_unfinished(name)
        for link in links:
            link.is_revoked = True
            link.close(REFUSED, REVOKED)
        # `link_ended` retires the sites of those links. Disconnected sites have no link, so
        # retire them here, unless `name` is the bare wildcard, which would match all of them.
        if run is not None and name != ANYBODY:
            disconnected = [*run.state.workload.missing, *run.state.roster.names(AWAY)]
            for site in disconnected:
                if fnmatchcase(site, name):
                    run.tell(ev.RetireAsked(site))  # don't expect it back
        return saved

    def count_traffic(self, learner: str, received: int = 0, sent: int = 0) -> None:
        """Count a learner's traffic. Call it from any thread."""
        self._context.counts.bytes_in += received
        self._context.counts.bytes_out += sent
        link = self.driver.link_of(learner)
        if link is not None:
            link.received += received
            link.sent += sent
