"""Before joining: gets the run's settings from the syncer, and sends or compares the model's layout
(its tensors, and how they are divided into fragments).

These requests block the calling thread until its deadline. Temporary errors are retried with
backoff; all others are raised immediately.
"""

from __future__ import annotations

import json
import logging
import random
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

import msgspec

from atoll.common.links import LinkBrokenError, LinkError, RefusedError
from atoll.common.links.bulk_connection import Request
from atoll.common.links.choice import transport_for
from atoll.common.links.endpoint import Endpoint
from atoll.common.links.transport import decoded
from atoll.common.protocol import WireError, site
from atoll.common.protocol.constants import LAYOUT, MODEL_FILES, SETTINGS
from atoll.common.protocol.model_files import ModelFiles
from atoll.common.protocol.sanitize import model_files_in
from atoll.core import problems
from atoll.core.backoff import next_pause_s
from atoll.core.explain import explain
from atoll.errors import is_temporary
from atoll.learner.errors import JoinError
from atoll.learner.run_terms import RunTerms, terms_from
from atoll.tensors import Layout, first_difference

FIRST_PAUSE_S = 0.1
LONGEST_PAUSE_S = 5.0
OTHER_INVITE = (
    "this invite is for another run, perhaps an earlier one with the same name: copy run.invite "
    "again from the syncer's folder"
)

log = logging.getLogger("atoll.learner")


class FirstContact:
    """A connection for the short requests before joining. They are retried until `until_s`."""

    def __init__(self, endpoint: Endpoint, until_s: float):
        self.endpoint = endpoint
        self.until_s = until_s
        self._transport = transport_for(endpoint)
        self._connection = self._transport.connect()

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()
        self._transport.close()

    def terms(self) -> RunTerms:
        """The run's settings."""
        return terms_from(decoded(self._ask("GET", SETTINGS), dict))

    def layout(self) -> Layout | None:
        """The run's layout; None until the first learner has sent one."""
        try:
            plain = decoded(self._ask("GET", LAYOUT), dict)
        except RefusedError as refused:
            if refused.status == 404 and refused.code == "no_layout":
                return None
            raise
        try:
            return Layout.from_dict(plain)
        except ValueError as error:
            raise LinkError(f"can't read the run's layout: {error}", retryable=False) from error

    def agree(self, mine: Layout) -> Layout:
        """Send our layout if the run has none, or else compare them. Returns the run's layout.

        A layout that doesn't match is sent anyway, so that the syncer can report the mismatch too.
        """
        theirs = self.layout()
        # `comparable_to` ignores frozen tensors that only differ by rounding or quantization.
        if theirs is None or theirs.fingerprint() != mine.comparable_to(theirs).fingerprint():
            try:
                self._ask("PUT", LAYOUT, json.dumps(mine.to_dict()).encode())
            except RefusedError as refused:
                # A conflict (409) means that the run has another layout, which is compared below.
                if refused.status != 409 or self.layout() is None:
                    raise
            # Another site may have been just ahead of us, with its base model in another dtype.
            theirs = theirs or self.layout() or mine
        difference = first_difference(mine.comparable_to(theirs), theirs)
        if difference:
            text = explain(problems.ModelMismatch(difference), site.audience())
            raise LinkError(text, retryable=False)
        return theirs

    def send_model_files(self, files: ModelFiles) -> None:
        """Send the files needed to export the model. The syncer keeps the first set it receives.

        They are sent even if they don't match the run, so that the syncer can report the mismatch.
        """
        self._ask("PUT", MODEL_FILES, msgspec.json.encode(files))

    def model_files(self) -> ModelFiles:
        """The model's files, as a learner sent them."""
        try:
            return model_files_in(self._ask("GET", MODEL_FILES))
        except WireError as error:
            text = f"can't read the model's files: {error.sentence}"
            raise LinkError(text, retryable=False) from error

    def _ask(self, method: str, resource: str, body: bytes = b"") -> bytes:
        """Send a request, retrying if necessary, and return the response body."""
        request = Request(method, self.endpoint.path(resource), body)
        pause_s = FIRST_PAUSE_S
        last_error = ""  # only warn when the error changes
        while True:
            try:
                return self._connection.ask(request)
            except (LinkBrokenError, RefusedError) as error:
                if not error.retryable:
                    raise
                left_s = self.until_s - time.monotonic()
                if left_s <= 0:
                    raise
                if str(error) != last_error:
                    last_error = str(error)
                    self._warn_of_waiting(error, left_s)
            time.sleep(min(left_s, pause_s * random.uniform(0.5, 1.5)))
            pause_s = next_pause_s(pause_s, FIRST_PAUSE_S, LONGEST_PAUSE_S)

    def _warn_of_waiting(self, error: LinkError, left_s: float) -> None:
        until = time.strftime("%H:%M:%S", time.localtime(time.time() + left_s))
        why = str(error)
        if isinstance(error, LinkBrokenError) and not self.endpoint.store:  # add network advice
            why = explain(problems.SyncerUnreachable(why), site.audience())
        log.warning("waiting for the syncer until %s: %s", until, why)


@contextmanager
def contact_syncer(endpoint: Endpoint, until_s: float) -> Iterator[FirstContact]:
    """A connection to the syncer. Errors inside the block become a JoinError."""
    try:
        with closing(FirstContact(endpoint, until_s)) as syncer:
            yield syncer
    except (LinkError, ValueError) as error:
        raise join_error(endpoint.run, endpoint, error) from None


def join_error(
    run: str, endpoint: Endpoint | None, why: str | Exception, retryable: bool = False
) -> JoinError:
    """Build the JoinError to raise. It names the run, the address and the fix, if known."""
    # The message of a broken link already has the address.
    at = "" if endpoint is None or isinstance(why, LinkBrokenError) else f" at {endpoint}"
    if isinstance(why, Exception):
        retryable = is_temporary(why)
    if isinstance(why, LinkBrokenError) and not (endpoint and endpoint.store):
        why = explain(problems.SyncerUnreachable(str(why)), site.audience())
    elif isinstance(why, RefusedError) and why.status == 401:
        why = OTHER_INVITE
    return JoinError(f"can't join run {run!r}{at}: {why}", retryable)
