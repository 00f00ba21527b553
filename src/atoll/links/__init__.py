"""How learners and the syncer talk: over the network, or through a store such as a bucket."""

from __future__ import annotations

import ssl


class LinkError(Exception):
    """The base of all errors between a learner and the syncer.

    `retryable`: trying again later may help, so this process should be restarted.
    """

    retryable = False

    def __init__(self, text: str, retryable: bool | None = None):
        super().__init__(text)
        self.retryable = self.retryable if retryable is None else retryable


class LinkBrokenError(LinkError):
    """A connection couldn't be made, or broke."""

    retryable = True


class OtherServerError(LinkBrokenError):
    """Another server answers at the syncer's address. Waiting doesn't change that."""

    retryable = False


def words_of(error: Exception) -> str:
    """Why a connection couldn't be made, for an error message."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            "a server answered, but not this run's syncer. The invite may be old or from another "
            "run, or a proxy may be inspecting the traffic"
        )
    plain = None if isinstance(error, ssl.SSLError) else getattr(error, "strerror", None)
    return plain or str(error) or type(error).__name__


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
    """The download has the wrong size or digest, or no longer exists. A full copy is needed."""


RESEND = ("checksum", "missing")
"""Refusal codes that are fixed by sending the damaged or missing parts again."""


def is_final(error: LinkError) -> bool:
    """Whether an upload failed for good, so that sending the same bytes again is useless."""
    if isinstance(error, RefusedError):
        return error.status in (409, 410, 413, 422) and error.code not in RESEND
    return isinstance(error, GivenUpError)
