"""How learners and the syncer talk: over the network, or through a store such as a bucket.

There are two subclasses of `Transport` (`transport.py`), and `choice.py` picks one.

                          over the network       through a store
    the `Transport`       over_network.py        over_store.py
    requests              bulk_connection.py     conversation.py
    control messages      control_link.py        conversation.py
    format                common/protocol/frames.py     common/protocol/letters.py
    the syncer's end      syncer/api/accept.py   syncer/api/mailbox.py
    helpers               packets.py, forks.py

Both use `endpoint.py` (where the syncer is, and who we are), `transfer_threads.py`, `Request` from
`bulk_connection.py`, and the errors in this file.

A third transport needs:

1. A `Transport` with `connect`, `control`, `upload` and `download`. The first two return a
   `transfer_threads.Connection` and a `transport.Control`.
2. A field in the invite that selects it, and a case in `choice.transport_for`.
   Watchers and followers don't use that: add a case to `common/watcher.py` and
   `learner/follower.py`.
3. An end in the syncer that makes calls (`syncer/api/commands.py`) and links (`syncer/link.py`),
   as the mailbox does. That keeps all checks of untrusted input in one place.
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
        self.retryable = status in (408, 412, 425, 429) or status >= 500


class GivenUpError(LinkError):
    """The transfer was cancelled, because its result is no longer needed."""


class BadCopyError(LinkError):
    """Our copy isn't the run's, or the increments after it are damaged. A full copy is needed."""


def is_final(error: LinkError) -> bool:
    """Whether an upload has failed permanently, so that resending the same bytes is pointless."""
    if isinstance(error, RefusedError):
        return error.status in (409, 410, 413, 422)
    return isinstance(error, GivenUpError)
