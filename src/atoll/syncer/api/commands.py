"""The types and access checks for API requests, independent of how a request arrived.

A `Command` is one endpoint: a function with its method and path. Requests arrive over HTTP
(`authorize.py`) or as files in a bucket (`mailbox.py`). Either kind becomes a `Call`, goes through
the same `PassChecks`, and reaches the same function. A *pass* is the access credential in an
invite.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from atoll.common.protocol import WireError
from atoll.common.protocol.constants import CONTROL, check_protocol, is_order
from atoll.common.protocol.passes import Pass, Role, Secret, presented
from atoll.syncer import Refusal
from atoll.syncer.allowance import CHEAP_S, COSTLY_S, Allowance, Caller
from atoll.syncer.context import Context


@dataclass(frozen=True)
class Call:
    """A request to a `Command`."""

    pass_: Pass
    learner: str
    """The learner that the request claims to come from; empty if it names none."""
    path: str
    match: Mapping[str, str]
    """The values of the placeholders in the command's path, such as `{fragment}`."""
    query: Mapping[str, str]
    num_bytes: int | None
    """The size of the body, if the sender declared it."""
    receive: Callable[[], Awaitable[bytes]]
    """Reads the body without a size check. Commands use `body`."""

    async def body(self, limit_bytes: int) -> bytes:
        """Read the body. Raises Refusal if it is larger than the limit."""
        if self.num_bytes is None:
            raise Refusal(411, "length", "the Content-Length header is missing")
        if self.num_bytes > limit_bytes:
            text = f"{self.num_bytes} bytes is too large: the limit is {limit_bytes}"
            raise Refusal(413, "size", text)
        return await self.receive()


class Result(NamedTuple):
    """The response to a command: an HTTP status, and a JSON body."""

    status: int = 200
    body: bytes = b""


class Command(NamedTuple):
    """An endpoint. `path` may have placeholders, such as `{fragment}`. `run` handles a call, and
    may raise Refusal or StoreError.
    """

    method: str
    path: str
    run: Callable[[Call], Awaitable[Result]]


def pass_in(authorization: str, secret: Secret) -> Pass:
    """Return the pass in an Authorization header. Raises Refusal unless its signature is valid."""
    verified_pass = presented(authorization, secret)
    if verified_pass is None:
        raise Refusal(401, "unauthorized", "this needs the pass from the run's invite")
    return verified_pass


class PassChecks:
    """The checks for a pass whose signature is valid. A failed check raises Refusal.

    Each request goes through `check_pass` (may this sender be served at all?), and then through
    `check_request` (may it do this?). They are separate so that the server can lift its limits on
    unauthenticated connections in between.
    """

    def __init__(self, context: Context) -> None:
        self._context = context

    def allowance(self, pass_: Pass) -> Allowance | None:
        """The rate limits of a guest (an untrusted learner). None for other passes, which have
        none.
        """
        if not pass_.is_guest:
            return None
        unsigned_pass = pass_.claim  # everybody who uses the same pass shares its limits
        return self._context.allowances.setdefault(unsigned_pass, Allowance(pass_))

    async def check_pass(
        self, pass_: Pass, learner: str, connection: Caller | None, price_s: float
    ) -> None:
        """Check that a pass is still valid for this learner, and charge a guest's rate limit
        `price_s` (see `price_of`). A guest that is over its limit has to wait here.
        """
        self._context.revocations.check(pass_, learner)
        allowance = self.allowance(pass_)
        if allowance is not None:
            await allowance.wait_for_budget(connection, price_s)
            self._context.revocations.check(pass_, learner)  # it may have been revoked meanwhile

    def check_request(
        self, pass_: Pass, method: str, path: str, match: Mapping[str, str], protocol: str | None
    ) -> None:
        """Check the protocol version, the run's name, and that the pass's role allows this
        request. `match` has the values of the path's placeholders.
        """
        if not path.startswith("/atoll/"):
            # The status, history and metrics only need the lowest role, which every pass has. Their
            # clients include browsers and Prometheus, which send no protocol version.
            return
        try:
            check_protocol(protocol)
        except WireError as error:
            raise Refusal(426, error.code, error.sentence) from error
        run = self._context.settings.name
        asked = match.get("run", run)
        if asked != run:
            raise Refusal(404, "run", f"this is run {run!r}, not {asked[:80]!r}")
        needed = _role_needed(method, path)
        if not pass_.allows(needed):
            raise Refusal(403, "role", _MESSAGE_IF_LACKING[needed])

    def refused(self, error: Refusal) -> Result:
        """Count a refusal, and return the response for it."""
        self._context.counts.refuse(error.code)
        return Result(
            error.status, json.dumps({"code": error.code, "sentence": error.sentence}).encode()
        )


def _role_needed(method: str, path: str) -> Role:
    """The lowest role that may make this request."""
    if is_order(path):  # an operator's command, such as `stop`
        return Role.OPERATOR
    # The control WebSocket is opened with GET too, but it lets a learner join the run.
    if method == "GET" and not path.endswith(f"/{CONTROL}"):
        return Role.OBSERVER
    return Role.LEARNER


_MESSAGE_IF_LACKING = {
    Role.LEARNER: "this invite only allows watching",
    Role.OPERATOR: (
        "only the run's operator can do that: use the folder that `atoll init` created, or create "
        "an operator's invite there with `atoll invite FOLDER NAME --role operator`"
    ),
}


def price_of(match: Mapping[str, str]) -> float:
    """How many seconds a request is charged to a guest's rate limit (`syncer/allowance.py`).
    Requests about a fragment are cheap, because an honest learner makes them in every round.
    """
    return CHEAP_S if "fragment" in match else COSTLY_S
