"""The client's side of the connection to the syncer: over the network, or through a store.

A *store* is a bucket or a shared folder. There is one subclass of `Transport` (`transport.py`) for
each way, and `choice.py` picks the one that the invite asks for.

                        over the network            through a store
    the `Transport`     over_network.py             over_store.py
    requests            bulk_connection.py          conversation.py
    control messages    control_link.py             conversation.py
    message format      common/protocol/frames.py   common/protocol/letters.py
    the syncer's side   syncer/api/accept.py        syncer/api/mailbox.py
    helpers             packets.py, forks.py,       pending_commands.py
                        proxy.py, tcp.py

Both use `endpoint.py` (the syncer's address and our credentials), `transfer_threads.py`,
`tile_upload.py`, `rate_limit.py`, `Request` from `bulk_connection.py`, and the errors in this file.

To add a third transport, you need:

1. A subclass of `Transport` that implements `connect`, `control`, `put`, `get` and `chain`.
2. A field in the invite that selects it, and a case in `choice.transport_for`.
   `common/syncer_client.py`, `common/watcher.py` and `learner/follower.py` choose for themselves,
   so they need a case too.
3. A counterpart in the syncer that, like the mailbox, passes requests to `syncer/api/commands.py`
   and control messages to `syncer/link.py`. That keeps all checks of untrusted input in one place.
"""

from __future__ import annotations

import ssl


class LinkError(Exception):
    """The base class for all errors between a learner and the syncer.

    `retryable` means that trying again later may help, so it is worth restarting the process.
    """

    retryable = True

    def __init__(self, text: str, retryable: bool | None = None):
        super().__init__(text)
        if retryable is not None:
            self.retryable = retryable


class LinkBrokenError(LinkError):
    """A connection couldn't be made, or broke."""


def describe_failure(error: Exception) -> str:
    """Describe why a connection failed, for an error message."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            "a server responded, but it is not this run's syncer. The invite may be old or from "
            "another run, or a proxy may be inspecting the traffic"
        )
    if isinstance(error, OSError) and error.strerror and not isinstance(error, ssl.SSLError):
        return error.strerror  # without "[Errno 111]"
    return str(error) or type(error).__name__


class RefusedError(LinkError):
    """The syncer refused a request."""

    def __init__(self, status: int, code: str, sentence: str):
        super().__init__(f"{sentence} ({status} {code})")
        self.status = status
        self.code = code
        self.sentence = sentence
        # Timeout, precondition failed, too early, too many requests, or a server error.
        self.retryable = status in (408, 412, 425, 429) or status >= 500


class GivenUpError(LinkError):
    """The transfer was cancelled, because its result is no longer needed."""


class BadCopyError(LinkError):
    """The local copy of a fragment differs from the run's, or the increments that would update it
    are damaged. The caller has to download a full copy.
    """


def is_final(error: LinkError) -> bool:
    """Whether an upload has failed permanently, so that resending the same bytes is pointless."""
    if isinstance(error, RefusedError):
        return error.status in (409, 410, 413, 422)  # conflict, gone, too large, invalid
    return isinstance(error, GivenUpError)
