"""Asks a syncer for the run's status, and sends it the operator's commands, such as ending the run.

It isn't an error if the syncer doesn't answer, because it may be restarting. The result then
contains the last known status, the reason, and how long the syncer has been silent. After a run has
ended, its final status is read from its folder or bucket.
"""

from __future__ import annotations

import json
import math
import time
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from typing import Any, cast
from urllib.parse import quote

import msgspec

from atoll.common.links import LinkError, RefusedError
from atoll.common.links.bulk_connection import BulkConnection, RateLimit, Request
from atoll.common.links.conversation import Conversation
from atoll.common.links.endpoint import Endpoint, endpoint_of
from atoll.common.observe.dashboard.history import SAVE_EVERY_S, Past, load_history
from atoll.common.observe.status import Status, is_at_rest, load_status
from atoll.common.protocol.constants import (
    DONE,
    EVALUATION,
    FINAL_LOSS,
    GIVEN_UP,
    HISTORY,
    RETIRE,
    REVOKE,
    ROOT,
    SITES,
    STATUS,
    STOP,
)
from atoll.common.protocol.invite import Invite
from atoll.common.protocol.letters import OLD_TICKET
from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.log import OtherRun
from atoll.common.store.log.identity import check_run
from atoll.common.store.log.reader import is_being_written
from atoll.common.store.places import store_at
from atoll.core.events import Listed

STATUS_S = 2.0
LETTER_S = 5.0
"""Extra time for a request and its response to pass through a store."""
FRESH_S = 3 * SAVE_EVERY_S
ENTRY_S = 2.0
"""A syncer that is running writes a log entry within this time."""
CLOSE_S = 1.0
STOP_S = 30.0
"""How long to wait for the response to a command. The syncer's machine may be busy."""


class RefusedHereError(ValueError):
    """The syncer refused the request. Retrying won't help."""

    retryable = False


class UnknownInviteError(RefusedHereError):
    """The syncer hasn't issued this invite. It may be the syncer of another run."""


class UnreachableError(ValueError):
    """A command needs the syncer, but the syncer isn't responding."""


@dataclass(frozen=True, slots=True)
class Poll:
    """The result of one poll. If the syncer didn't answer, `status` is the last known one, and
    `why` is the reason.
    """

    status: Status
    why: str = ""
    silent_s: float = 0.0
    is_store_at_fault: bool = False
    """The store is down or lists late, so nothing is known about the syncer."""

    @property
    def answers(self) -> bool:
        """Whether the syncer answered."""
        return not self.why


@dataclass(slots=True)
class Watcher:
    """Polls the status, and remembers the last one."""

    invite: Invite
    blobs: Blobs | None = None
    """The store with the run's log, if this machine can read it."""
    _last: Status = field(default_factory=Status)
    _silent_since_s: float = -1.0
    _written_at: float = 0.0
    """When the syncer last wrote its status, by its own clock."""
    _changed_s: float = -math.inf
    """When we last saw `_written_at` change. This also works if the two wall clocks disagree."""

    def __post_init__(self) -> None:
        if self.blobs is None and self.invite.store:
            self.blobs = store_at(self.invite.store)

    def ask(self, path: str) -> tuple[Any, str]:
        """Get a JSON document from the syncer. On failure, returns an empty one and the reason.

        Raises StoreError.
        """
        if self.invite.store and path == STATUS:
            return self._status_in_store()
        try:
            return _ask(self.invite, "GET", path)
        except RefusedHereError as error:
            if not self._final_status():
                raise
            return {}, str(error)  # another run's syncer may have taken over the address

    def _status_in_store(self) -> tuple[Status, str]:
        """Read the status that the syncer saves in the store every few seconds, if it is recent."""
        assert self.blobs is not None, "a run in a store can be read"
        check_run(self.blobs, self.invite.run_id)
        past, now_s = load_history(self.blobs), time.monotonic()
        if self._written_at and past.at != self._written_at:
            self._changed_s = now_s
        self._written_at = past.at
        if past.status and min(abs(time.time() - past.at), now_s - self._changed_s) < FRESH_S:
            return past.status, ""
        # The syncer may be running even so, with another clock or behind a store that lists late.
        is_first = self._silent_since_s < 0 and not is_at_rest(past.status)
        if is_being_written(self.blobs, ENTRY_S if is_first else 0.0) and past.status:
            self._changed_s = now_s
            return past.status, ""
        return {}, "its syncer hasn't written anything for a while"

    def _final_status(self) -> Status:
        """The last status, if the run has ended or is suspended, and its log can be read."""
        kept = {} if self.blobs is None else load_status(self.blobs)
        return kept if is_at_rest(kept) else {}

    def poll(self) -> Poll:
        """Ask for the status. Blocks for a few seconds at most."""
        is_store_at_fault = False
        try:
            status, why = self.ask(STATUS)
            if status:
                self._last, self._silent_since_s = status, -1.0
                return Poll(status)
            self._last = self._final_status() or self._last
        except OtherRun:
            raise
        except StoreError as error:
            why, is_store_at_fault = str(error), True
        now_s = time.monotonic()
        if self._silent_since_s < 0:
            self._silent_since_s = now_s
        return Poll(self._last, why, now_s - self._silent_since_s, is_store_at_fault)


def dashboard_address(invite: Invite) -> str:
    """The URL of the run's page. With TLS, it includes a read-only pass. A run in a store has no
    URL, because its syncer isn't reachable from other machines.
    """
    if invite.store:
        return ""
    address = invite.addresses[0]
    if not invite.has_tls:
        return f"http://{address}/"
    return f"https://{address}/#{invite.pass_.watch_only().text}"


def history_of(watcher: Watcher) -> Past:
    """The data for the run's page. Falls back to the saved copy if the syncer doesn't answer."""
    document, why = watcher.ask(HISTORY)
    if document:
        return msgspec.convert(document, Past)
    past = load_history(watcher.blobs) if watcher.blobs is not None else Past()
    if not past.status:
        raise UnreachableError(
            f"the syncer for run {watcher.invite.run!r} isn't responding ({why}), and this "
            "machine has no copy of the run: start the syncer, or use the run's own "
            "folder"
        )
    return past


def tell_evaluation(invite: Invite, loss: float) -> None:
    """Show the loss of the merged model on the run's page. Does nothing if the syncer is down."""
    _ask(invite, "POST", f"{ROOT}/{invite.run}/{EVALUATION}?loss={loss}")


def announce_final_loss(invite: Invite, site: str) -> None:
    """Ask the syncer not to exit after the run until this site has called `tell_final_loss`."""
    with suppress(ValueError):  # the page can do without
        _ask(invite, "PUT", f"{ROOT}/{invite.run}/{FINAL_LOSS}?site={site}")


def tell_final_loss(invite: Invite, site: str, loss: float | None) -> None:
    """Show the final model's loss on a site's held-out data. None: the site hasn't measured it."""
    query = f"site={site}" + ("" if loss is None else f"&loss={quote(str(loss))}")
    with suppress(ValueError):
        _ask(invite, "POST", f"{ROOT}/{invite.run}/{FINAL_LOSS}?{query}")


def tell_done(invite: Invite, site: str, steps: int) -> bool:
    """Say that a site's loop has ended by itself. Returns False if that is worth saying again."""
    try:
        path = f"{ROOT}/{invite.run}/{DONE}?site={site}&steps={steps}"
        return not _ask(invite, "POST", path, STOP_S)[1]
    except ValueError:  # such as a guest, whose end the run doesn't wait for
        return True


def tell_sites(invite: Invite, listed: Listed) -> None:
    """Say which sites are being started. That continues a suspended run."""
    _order(invite, SITES, "start the sites", msgspec.json.encode(listed))


def tell_given_up(invite: Invite, site: str) -> None:
    """Say that a site won't be started again, so that those that have finished don't wait."""
    with suppress(ValueError, StoreError):  # the run stops waiting for a missing site by itself
        _ask(invite, "POST", f"{ROOT}/{invite.run}/{GIVEN_UP}?site={site}", STOP_S)


def ask_to_stop(invite: Invite) -> None:
    """End the run early. Once the phase is "finishing", it ends even if the syncer restarts."""
    _order(invite, STOP, "end the run")


def ask_to_revoke(invite: Invite, name: str, issued_ms: int = 0) -> None:
    """Revoke all invites for a name. `issued_ms` is when the newest known one was issued. Passing
    it revokes that invite even if the issuer's clock was ahead of the syncer's.
    """
    _order(invite, f"{REVOKE}?name={quote(name)}&issued={issued_ms}", "revoke an invite")


def ask_to_retire(invite: Invite, learner: str) -> None:
    """Stop expecting a missing site. The status still lists the site until the change is saved."""
    _order(invite, f"{RETIRE}?learner={quote(learner)}", "retire a site")


def _order(invite: Invite, path: str, action: str, body: bytes = b"") -> None:
    _, why = _ask(invite, "POST", f"{ROOT}/{invite.run}/{path}", STOP_S, body)
    if why:
        if invite.store:  # raises if the store is to blame
            blobs = store_at(invite.store)
            check_run(blobs, invite.run_id)
            is_being_written(blobs, 0.0)
        raise UnreachableError(
            f"can't {action}, because the syncer for run {invite.run!r} isn't responding ({why}): "
            "restart the syncer, then try again"
        )


def fetch_status(invite: Invite) -> Status:
    """The syncer's status; empty if it doesn't answer."""
    try:
        return cast(Status, _ask(invite, "GET", STATUS)[0])
    except RefusedHereError:
        return {}


def has_syncer(invite: Invite) -> bool:
    """Whether a syncer is running. One that is slow to answer letters still writes its log."""
    if fetch_status(invite):
        return True
    return bool(invite.store) and is_being_written(store_at(invite.store), ENTRY_S)


def _ask(
    invite: Invite, method: str, path: str, limit_s: float = STATUS_S, sent: bytes = b""
) -> tuple[Any, str]:
    """Try each address in turn. If none answers, returns an empty document and the reasons."""
    endpoint, request = endpoint_of(invite), Request(method, path, sent)
    whys = []
    for address in invite.addresses or [None]:  # a run in a store has none
        if address is not None:
            endpoint = replace(endpoint, addresses=(address,), connect_s=limit_s, stall_s=limit_s)
        try:
            body = _answer(endpoint, request, limit_s)
            document = json.loads(body or b"{}")
            if body and not {"phase", "figures"} & {*document}:
                raise ValueError("its response isn't from a syncer")
            return document, ""
        except RefusedError as error:
            if error.status == 401:
                raise UnknownInviteError(
                    f"the syncer at {endpoint} doesn't accept this invite to run "
                    f"{invite.run!r}: copy the invite again"
                ) from error
            if error.code == OLD_TICKET:
                raise UnreachableError(error.sentence) from error
            if error.code and not error.retryable:
                raise RefusedHereError(error.sentence) from error
            no_syncer = f"it returned HTTP {error.status}, so it isn't a syncer"
            whys.append(f"{endpoint}: {error.sentence if error.code else no_syncer}")
        except (LinkError, ValueError) as error:
            whys.append(str(error) if isinstance(error, LinkError) else f"{endpoint}: {error}")
    return {}, "; ".join(whys)


def _answer(endpoint: Endpoint, request: Request, limit_s: float) -> bytes:
    if endpoint.store:
        talk = Conversation(endpoint)
        try:
            return talk.ask(request, limit_s=limit_s + LETTER_S)
        finally:
            talk.close(CLOSE_S)
    with closing(BulkConnection(endpoint, RateLimit())) as connection:
        return connection.ask(request)
