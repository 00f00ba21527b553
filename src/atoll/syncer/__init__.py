"""The syncer: a service on one port that carries out what its core decides.

It does the I/O and the merges, but decides nothing about the protocol itself. Nobody sees anything
that isn't on disk yet.
"""

from __future__ import annotations


class Refusal(Exception):
    """Refuses a request, with an HTTP status, a code for programs, and a sentence for people.

    `retry_s` > 0: it may work later.
    """

    def __init__(self, status: int, code: str, sentence: str, retry_s: int = 0) -> None:
        super().__init__(f"{status} {code}: {sentence}")
        self.status = status
        self.code = code
        self.sentence = sentence
        self.retry_s = retry_s


class SyncerError(ValueError):
    """The syncer can't start like this. The message says how to fix it."""


def starting(sentence: str) -> Refusal:
    """A temporary refusal: try again in a second."""
    return Refusal(503, "starting", sentence, 1)
