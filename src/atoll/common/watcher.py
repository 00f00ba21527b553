"""A client for the syncer's status and commands, for programs that don't train.

`atoll watch`, `atoll up` and others poll the run's status with a `Watcher`. The functions below it
each send one request: `ask_to_*` are an operator's commands, such as ending the run, and `tell_*`
report something about a site. All of them work over the network and through a store (a bucket or a
shared folder), depending on the *invite*: the run's name, address or store, and a credential.

For a poll, it isn't an error if the syncer doesn't answer, because it may be restarting. The result
then contains the last known status, the reason, and how long the syncer has been silent. After a
run has ended, its final status is read from its folder or bucket.

The other functions differ in what they do if the syncer doesn't answer:

    ask_to_*, tell_sites    raise UnreachableError
    tell_done, has_syncer   return False (but in a store, a growing log also shows a syncer)
    fetch_status            returns an empty status
    history_of              returns the saved copy, or raises UnreachableError without one
    the other reports       drop the message, since the run doesn't depend on it
"""

from __future__ import annotations

import json
import math
import time
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, cast
from urllib.parse import quote

import msgspec

from atoll.common.links import LinkError, RefusedError
from atoll.common.links.bulk_connection import BulkConnection, Request
from atoll.common.links.conversation import Conversation
from atoll.common.links.endpoint import Endpoint, endpoint_of
from atoll.common.links.rate_limit import RateLimit
from atoll.common.observe.dashboard.history import SAVE_EVERY_S
from atoll.common.observe.dashboard.past import Past, load_history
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
from atoll.core.events import SitesListed

STATUS_S = 2.0
"""The default time limit for a request, such as a poll."""
LETTER_S = 5.0
"""Extra time for a request and its response to pass through a store."""
FRESH_S = 3 * SAVE_EVERY_S
"""A status in the store counts as current if the syncer has saved it within this time."""
ENTRY_S = 2.0
"""A syncer that is running writes a log entry within this time."""
CLOSE_S = 1.0
"""How long to wait for a connection through a store to close."""
STOP_S = 30.0
"""How long to wait for the response to a command. The syncer's machine may be busy."""


class RefusedHereError(ValueError):
    """The syncer at the invite's address refused the request. Retrying won't help."""

    retryable = False


class UnknownInviteError(RefusedHereError):
    """The syncer didn't issue this invite. The syncer may belong to another run."""


class UnreachableError(ValueError):
    """A command needs the syncer, but the syncer isn't responding."""


class SyncerAnswer(NamedTuple):
    """The result of one request."""

    document: Any
    """The answer's JSON. Empty if there was no answer, or it had no body."""
    why_failed: str = ""
    """Why the syncer didn't answer; empty if it did."""


@dataclass(frozen=True, slots=True)
class Poll:
    """The result of one poll."""

    status: Status
    """The run's status, or the last known one if the syncer didn't answer."""
    why: str = ""
    """Why the syncer didn't answer; empty if it did."""
    silent_s: float = 0.0
    """How long polls have gone unanswered."""
    is_store_at_fault: bool = False
    """Whether the store is down or its listings lag, so that nothing is known about the syncer."""

    @property
    def answers(self) -> bool:
        """Whether the syncer answered."""
        return not self.why


@dataclass(slots=True)
class Watcher:
    """Polls a run's status, and remembers the last status that it received."""

    invite: Invite
    blobs: Blobs | None = None
    """The store with the run's log, if this machine can read it."""
    _last_status: Status = field(default_factory=Status)
    """The newest status that we know; empty if there is none yet."""
    _silent_since_s: float | None = None
    """The monotonic time of the first unanswered poll in a row. None while the syncer answers."""
    _status_date: float = 0.0
    """When the syncer last wrote its status, by its own clock; 0 until we have read one."""
    _seen_active_s: float = -math.inf
    """The monotonic time when we last saw `_status_date` change or the log grow. Unlike the date
    itself, this also works if the two wall clocks disagree.
    """

    def __post_init__(self) -> None:
        if self.blobs is None and self.invite.store:
            self.blobs = store_at(self.invite.store)

    def ask(self, path: str) -> SyncerAnswer:
        """Get a JSON document from the syncer. Raises StoreError or RefusedHereError."""
        if self.invite.store and path == STATUS:
            return self._status_in_store()
        try:
            return _ask(self.invite, "GET", path)
        except RefusedHereError as error:
            if not self._final_status():
                raise
            # Our run is over, and another run's syncer may have taken over the address.
            return SyncerAnswer({}, str(error))

    def _status_in_store(self) -> SyncerAnswer:
        """Read the status that the syncer saves in the store every few seconds.

        The status stays there if the syncer dies, so it only counts as an answer if there is a sign
        that the syncer is still running.
        """
        assert self.blobs is not None, "a run in a store can be read"
        check_run(self.blobs, self.invite.run_id)  # raises OtherRun if a new run has this name
        saved = load_history(self.blobs)
        now_s = time.monotonic()
        if self._status_date and saved.at != self._status_date:
            self._seen_active_s = now_s
        self._status_date = saved.at
        has_recent_date = abs(time.time() - saved.at) < FRESH_S
        has_changed_recently = now_s - self._seen_active_s < FRESH_S
        if saved.status and (has_recent_date or has_changed_recently):
            return SyncerAnswer(saved.status)
        # The status looks old, but the syncer's clock may differ from ours, or the store's listings
        # may lag. A log that is still growing shows that the syncer is running. Wait for an entry
        # only if silence would be news, so that polls of a stopped run return at once.
        expects_syncer = self._silent_since_s is None and not is_at_rest(saved.status)
        wait_s = ENTRY_S if expects_syncer else 0.0
        if is_being_written(self.blobs, wait_s) and saved.status:
            self._seen_active_s = now_s
            return SyncerAnswer(saved.status)
        return SyncerAnswer({}, "its syncer hasn't written anything for a while")

    def _final_status(self) -> Status:
        """The saved status of a run that has ended or is suspended. Empty for any other run, or if
        this machine can't read the run's store.
        """
        saved = {} if self.blobs is None else load_status(self.blobs)
        return saved if is_at_rest(saved) else {}

    def poll(self) -> Poll:
        """Ask for the status. Blocks for a few seconds at most."""
        is_store_at_fault = False
        try:
            status, why = self.ask(STATUS)
            if status:
                self._last_status = status
                self._silent_since_s = None
                return Poll(status)
            self._last_status = self._final_status() or self._last_status
        except OtherRun:  # a StoreError too, but waiting won't help
            raise
        except StoreError as error:
            why = str(error)
            is_store_at_fault = True
        now_s = time.monotonic()
        if self._silent_since_s is None:
            self._silent_since_s = now_s
        return Poll(self._last_status, why, now_s - self._silent_since_s, is_store_at_fault)


# ---------------------------------------------------------------- single requests


def dashboard_address(invite: Invite) -> str:
    """The URL of the run's dashboard. With TLS, the URL includes a read-only pass (credential).

    Empty for a run in a store, because its syncer isn't reachable from other machines.
    """
    if invite.store:
        return ""
    address = invite.addresses[0]
    if not invite.has_tls:
        return f"http://{address}/"
    return f"https://{address}/#{invite.pass_.watch_only().text}"


def history_of(watcher: Watcher) -> Past:
    """The data for the dashboard. Falls back to the saved copy if the syncer doesn't answer."""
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
    """Show the merged model's held-out loss on the dashboard, unless the syncer is down."""
    _ask(invite, "POST", f"{ROOT}/{invite.run}/{EVALUATION}?loss={loss}")


def announce_final_loss(invite: Invite, site: str) -> None:
    """Ask the syncer not to exit after the run until this site has called `tell_final_loss`."""
    with suppress(ValueError):  # the final loss is only for display
        _ask(invite, "PUT", f"{ROOT}/{invite.run}/{FINAL_LOSS}?site={site}")


def tell_final_loss(invite: Invite, site: str, loss: float | None) -> None:
    """Show the final model's loss on a site's held-out data on the dashboard.

    `loss` is None if the site hasn't measured it.
    """
    query = f"site={site}" + ("" if loss is None else f"&loss={quote(str(loss))}")
    with suppress(ValueError):  # the final loss is only for display
        _ask(invite, "POST", f"{ROOT}/{invite.run}/{FINAL_LOSS}?{query}")


def tell_done(invite: Invite, site: str, steps: int) -> bool:
    """Report that a site's training loop has ended by itself, after `steps` steps.

    Returns False if the syncer didn't answer, so that the caller should try again.
    """
    try:
        path = f"{ROOT}/{invite.run}/{DONE}?site={site}&steps={steps}"
        return not _ask(invite, "POST", path, STOP_S).why_failed
    except ValueError:  # refused, e.g. for a guest: the run doesn't wait for guests to finish
        return True


def tell_sites(invite: Invite, listed: SitesListed) -> None:
    """Tell the syncer which sites are being started. This also resumes a suspended run."""
    _send_command(invite, SITES, "start the sites", msgspec.json.encode(listed))


def tell_given_up(invite: Invite, site: str) -> None:
    """Report that a site won't be restarted, so that the finished sites don't wait for it."""
    with suppress(ValueError, StoreError):  # the run stops waiting for a missing site by itself
        _ask(invite, "POST", f"{ROOT}/{invite.run}/{GIVEN_UP}?site={site}", STOP_S)


def ask_to_stop(invite: Invite) -> None:
    """End the run early. Once the phase is "finishing", it ends even if the syncer restarts."""
    _send_command(invite, STOP, "end the run")


def ask_to_revoke(invite: Invite, name: str, issued_ms: int = 0) -> None:
    """Revoke all invites for a name.

    `issued_ms` is when the newest known invite was issued. Passing it revokes that invite even if
    the issuer's clock was ahead of the syncer's.
    """
    _send_command(invite, f"{REVOKE}?name={quote(name)}&issued={issued_ms}", "revoke an invite")


def ask_to_retire(invite: Invite, learner: str) -> None:
    """Stop expecting a missing site. The status still lists the site until the change is saved."""
    _send_command(invite, f"{RETIRE}?learner={quote(learner)}", "retire a site")


def _send_command(invite: Invite, path: str, action: str, body: bytes = b"") -> None:
    """Send an operator's command. Raises UnreachableError if the syncer doesn't answer.

    `action` describes the command for that error, as in "can't end the run".
    """
    _, why = _ask(invite, "POST", f"{ROOT}/{invite.run}/{path}", STOP_S, body)
    if why:
        if invite.store:  # if the store is the cause, these calls raise a more specific error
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
        return cast(Status, _ask(invite, "GET", STATUS).document)
    except RefusedHereError:
        return {}


def has_syncer(invite: Invite) -> bool:
    """Whether a syncer is running.

    In a store, a syncer that is slow to answer also counts, as long as it is writing its log.
    """
    if fetch_status(invite):
        return True
    return bool(invite.store) and is_being_written(store_at(invite.store), ENTRY_S)


# ---------------------------------------------------------------- sending


def _ask(
    invite: Invite, method: str, path: str, limit_s: float = STATUS_S, request_body: bytes = b""
) -> SyncerAnswer:
    """Send a request to each of the invite's addresses in turn, until a syncer answers.

    Raises a ValueError if a syncer refuses it for good (see `_raise_if_final`).
    """
    endpoint = endpoint_of(invite)
    request = Request(method, path, request_body)
    failures = []
    for address in invite.addresses or [None]:  # a run in a store has none
        if address is not None:
            endpoint = replace(endpoint, addresses=(address,), connect_s=limit_s, stall_s=limit_s)
        try:
            body = _send_once(endpoint, request, limit_s)
            document = json.loads(body or b"{}")
            # A status has the key "phase", a history has "figures", and commands return no body.
            if body and not {"phase", "figures"} & {*document}:
                raise ValueError("its response isn't from a syncer")
            return SyncerAnswer(document)
        except RefusedError as error:
            _raise_if_final(error, endpoint)
            # Every refusal from a syncer has a code.
            not_a_syncer = f"it returned HTTP {error.status}, so it isn't a syncer"
            failures.append(f"{endpoint}: {error.sentence if error.code else not_a_syncer}")
        except (LinkError, ValueError) as error:
            failures.append(str(error) if isinstance(error, LinkError) else f"{endpoint}: {error}")
    return SyncerAnswer({}, "; ".join(failures))


def _raise_if_final(error: RefusedError, endpoint: Endpoint) -> None:
    """Raise an error for the user if this refusal makes it pointless to try other addresses."""
    if error.status == 401:
        raise UnknownInviteError(
            f"the syncer at {endpoint} doesn't accept this invite to run "
            f"{endpoint.run!r}: copy the invite again"
        ) from error
    if error.code == OLD_TICKET:  # the syncer has restarted during a command through a store
        raise UnreachableError(error.sentence) from error
    if error.code and not error.retryable:
        raise RefusedHereError(error.sentence) from error


def _send_once(endpoint: Endpoint, request: Request, limit_s: float) -> bytes:
    """Send one request on a new connection, and return the body of its answer."""
    if endpoint.store:
        conversation = Conversation(endpoint)
        try:
            return conversation.ask(request, limit_s=limit_s + LETTER_S)
        finally:
            conversation.close(CLOSE_S)
    with closing(BulkConnection(endpoint, RateLimit())) as connection:
        return connection.ask(request)
