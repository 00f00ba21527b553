"""Refuses passes that were revoked or have expired. A *pass* is the access credential in an invite.

Revoking a name cancels all passes issued to that name so far. This way the syncer needs no list of
passes, and the same name can get a new pass later. Revocations are saved in the run's log.
"""

from __future__ import annotations

import time
from collections.abc import Iterable

from atoll.common.protocol import site
from atoll.common.protocol.passes import Pass
from atoll.common.store.interface import Blobs
from atoll.common.store.log.entries import Revoked, Stopped
from atoll.common.store.log.moving import moved_to
from atoll.common.store.log.reader import Recovered, read_run
from atoll.common.store.log.writer import take_over
from atoll.core import problems
from atoll.core.explain import BY_HAND, explain
from atoll.syncer import Refusal
from atoll.syncer.standby import POLL_S, SILENCE_S, WAIT, OwnerWatch


class Revocations(dict[str, int]):
    """Maps each revoked name to a cutoff in Unix milliseconds: passes issued up to then are
    invalid. Only the control thread writes to it.
    """

    def add(self, name: str, issued_ms: Iterable[int]) -> int:
        """Revoke the passes issued so far, and return the cutoff time.

        `issued_ms` says when the known passes were issued. These times can be in the future, if a
        pass was issued on another machine or our clock was set back. Such passes are revoked too.
        """
        self[name] = max(int(1000 * time.time()), self.get(name, 0), *issued_ms)
        return self[name]

    def check(self, pass_: Pass, learner: str) -> None:
        """Raise Refusal if a pass is no longer valid, or isn't for `learner` (if given)."""
        if 0 < pass_.ends < time.time():  # 0 means that it never expires
            ended = time.strftime("%d %b %Y %H:%M %Z", time.localtime(pass_.ends))
            raise _refusal(pass_, "expired", f"this invite expired on {ended}")
        if learner and not pass_.admits(learner):
            text = f"this invite is for {pass_.name}, not for {learner[:64]!r}"
            raise _refusal(pass_, "name", text)
        for name in {pass_.name, learner}:
            if pass_.issued_ms <= self.get(name, -1):
                raise _refusal(pass_, "revoked", f"the invite for {name} was revoked")


def _refusal(pass_: Pass, code: str, why: str) -> Refusal:
    """Refuse a pass, and say how to get a new one. `atoll up` never starts a guest."""
    audience = BY_HAND if pass_.is_guest else site.audience()
    return Refusal(403, code, explain(problems.InviteRefused(why), audience))


def revocations_in(recovered: Recovered | None) -> Revocations:
    """The revocations in a run's snapshot and log."""
    found = Revocations()
    if recovered is not None:
        if recovered.snapshot is not None:
            found.update(recovered.snapshot.revoked)
        found.update(
            {fact.name: fact.at_ms for fact in recovered.facts if isinstance(fact, Revoked)}
        )
    return found


def revoke_in_log(blobs: Blobs, name: str, issued_ms: int) -> bool:
    """Revoke a name's passes while no syncer is running. The next syncer sees this in the log.

    Returns False if a syncer is running, or the run hasn't started or was moved. Finding out can
    take a few seconds.
    """
    # Like a standby syncer, wait until the log shows that no syncer is alive.
    watch = OwnerWatch(blobs)
    until_s = time.monotonic() + 2 * SILENCE_S
    while (decision := watch.poll()).action == WAIT:
        has_no_log = decision.entry == 0
        if has_no_log or time.monotonic() > until_s:
            return False
        time.sleep(POLL_S)
    run = read_run(blobs)
    if moved_to(run):
        return False
    has_ended = Stopped(has_ended=True) in run.last_facts
    at_ms = revocations_in(run).add(name, [issued_ms])
    # Own the log for a single entry, which also says that nobody is serving the run.
    take_over(blobs, run).append([Revoked(name, at_ms), Stopped(has_ended)])
    return True
