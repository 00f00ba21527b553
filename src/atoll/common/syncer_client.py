"""Sends single requests to a run's syncer, for programs that don't train, such as `atoll down`.

Each function takes an *invite* (the run's name, its address or store, and a credential), and works
both over the network and through a store (a bucket or a shared folder). `watcher.py` builds on this
module to poll a run's status.

The functions differ in what they do if the syncer doesn't answer:

    fetch_status            returns an empty status
    has_syncer              returns False (but in a store, a growing log also shows a syncer)
    ask_to_*, tell_sites    raise UnreachableError
    tell_done               returns False
    the other reports       drop the message, since the run doesn't depend on it
"""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import replace
from typing import Any, NamedTuple, cast
from urllib.parse import quote

import msgspec

from atoll.common.links import LinkError, RefusedError
from atoll.common.links.bulk_connection import BulkConnection, Request
from atoll.common.links.conversation import Conversation
from atoll.common.links.endpoint import Endpoint, endpoint_of
from atoll.common.links.rate_limit import RateLimit
from atoll.common.observe.dashboard.past import checked_past
from atoll.common.observe.status import Status, checked_status
from atoll.common.protocol.constants import (
    DONE,
    EVALUATION,
    FINAL_LOSS,
    GIVEN_UP,
    HISTORY,
    NO_FILES,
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
from atoll.common.store.log.identity import check_run
from atoll.common.store.log.reader import is_being_written
from atoll.common.store.places import store_at
from atoll.core.events import SitesListed

STATUS_S = 2.0
"""The default time limit for a request, such as a poll."""
STORE_DELAY_S = 5.0
"""Extra time for a request and its response to pass through a store."""
ENTRY_S = 2.0
"""A syncer that is running writes a log entry within this time."""
CLOSE_S = 1.0
"""How long to wait for a connection through a store to close."""
COMMAND_S = 30.0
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
    """A `Status` or a `Past`. Empty if there was no answer, or it had no body."""
    why_failed: str = ""
    """Why the syncer didn't answer; empty if it did."""


# ---------------------------------------------------------------- the status


def fetch_status(invite: Invite) -> Status:
    """The syncer's status; empty if it doesn't answer."""
    try:
        return cast(Status, ask_syncer(invite, "GET", STATUS).document)
    except RefusedHereError:
        return {}


def has_syncer(invite: Invite) -> bool:
    """Whether a syncer is running.

    In a store, a syncer that is slow to answer also counts, as long as it is writing its log.
    """
    if fetch_status(invite):
        return True
    return bool(invite.store) and is_being_written(store_at(invite.store), ENTRY_S)


# ---------------------------------------------------------------- an operator's commands


def tell_sites(invite: Invite, listed: SitesListed) -> None:
    """Tell the syncer which sites are being started. This also resumes a suspended run."""
    _send_command(invite, SITES, "start the sites", msgspec.json.encode(listed))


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
    _, why = ask_syncer(invite, "POST", f"{ROOT}/{invite.run}/{path}", COMMAND_S, body)
    if why:
        if invite.store:  # if the store is the cause, report that instead
            blobs = store_at(invite.store)
            check_run(blobs, invite.run_id)  # raises if the store holds another run
            is_being_written(blobs, within_s=0.0)  # raises if the store fails, or its listing lags
        raise UnreachableError(
            f"can't {action}, because the syncer for run {invite.run!r} isn't responding ({why}): "
            "restart the syncer, then try again"
        )


# ---------------------------------------------------------------- reports about a site or the model


def tell_evaluation(invite: Invite, loss: float) -> None:
    """Show the merged model's held-out loss on the dashboard, unless the syncer is down."""
    ask_syncer(invite, "POST", f"{ROOT}/{invite.run}/{EVALUATION}?loss={quote(str(loss))}")


def announce_final_loss(invite: Invite, site: str) -> None:
    """Ask the syncer not to exit after the run until this site has called `tell_final_loss`."""
    with suppress(ValueError):  # the final loss is only for display
        ask_syncer(invite, "PUT", f"{ROOT}/{invite.run}/{FINAL_LOSS}?site={site}")


def tell_final_loss(invite: Invite, site: str, loss: float | None) -> None:
    """Show the final model's loss on a site's held-out data on the dashboard.

    `loss` is None if the site hasn't measured it.
    """
    query = f"site={site}" + ("" if loss is None else f"&loss={quote(str(loss))}")
    with suppress(ValueError):  # the final loss is only for display
        ask_syncer(invite, "POST", f"{ROOT}/{invite.run}/{FINAL_LOSS}?{query}")


def tell_done(invite: Invite, site: str, steps: int) -> bool:
    """Report that a site's training loop has ended by itself, after `steps` steps.

    Returns False if the syncer didn't answer, so that the caller should try again.
    """
    try:
        path = f"{ROOT}/{invite.run}/{DONE}?site={site}&steps={steps}"
        return not ask_syncer(invite, "POST", path, COMMAND_S).why_failed
    except ValueError:  # refused, e.g. for a guest: the run doesn't wait for guests to finish
        return True


def tell_no_files(invite: Invite, site: str) -> None:
    """Report that a site's command has ended, and has left no files for `atoll down` to fetch."""
    with suppress(ValueError, StoreError):  # `atoll down` then asks for the site's machine
        ask_syncer(invite, "POST", f"{ROOT}/{invite.run}/{NO_FILES}?site={site}")


def tell_given_up(invite: Invite, site: str) -> None:
    """Report that a site won't be restarted, so that the finished sites don't wait for it."""
    with suppress(ValueError, StoreError):  # the run stops waiting for a missing site by itself
        ask_syncer(invite, "POST", f"{ROOT}/{invite.run}/{GIVEN_UP}?site={site}", COMMAND_S)


# ---------------------------------------------------------------- sending


def ask_syncer(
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
            return SyncerAnswer(_document_in(body, path))
        except RefusedError as error:
            _raise_if_final(error, endpoint)
            # Every refusal from a syncer has a code.
            not_a_syncer = f"it returned HTTP {error.status}, so it isn't a syncer"
            failures.append(f"{endpoint}: {error.sentence if error.code else not_a_syncer}")
        except (LinkError, ValueError) as error:
            failures.append(str(error) if isinstance(error, LinkError) else f"{endpoint}: {error}")
    return SyncerAnswer({}, "; ".join(failures))


def _document_in(body: bytes, path: str) -> Any:
    """Decode and check an answer. Only the status and the history have a body."""
    if path not in (STATUS, HISTORY):
        return {}
    try:
        document = msgspec.json.decode(body)
        return checked_past(document) if path == HISTORY else checked_status(document)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"its response isn't from a syncer ({error})") from None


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
            return conversation.ask(request, limit_s=limit_s + STORE_DELAY_S)
        finally:
            conversation.close(CLOSE_S)
    with closing(BulkConnection(endpoint, RateLimit())) as connection:
        return connection.ask(request)
