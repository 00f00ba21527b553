"""The syncer: the server that collects the learners' updates, and merges them into one model.

This package does the I/O and the merges. All protocol decisions are made by the *core*, a state
machine without I/O (`core/syncer/core.py`). Learners only hear of a new version or a decision after
it is on disk.

Start with `service.py`, which creates all the parts. `driver.py` connects the core to everything
else, and `threads.py` explains what runs where. Requests come in through `api/`.
"""

from __future__ import annotations


class Refusal(Exception):
    """Raised to refuse a client's request. It has an HTTP status, an error code for programs, and a
    message (`sentence`) for people.

    If `retry_s` is above 0, the client may try again after that many seconds.
    """

    def __init__(self, status: int, code: str, sentence: str, retry_s: int = 0) -> None:
        super().__init__(f"{status} {code}: {sentence}")
        self.status = status
        self.code = code
        self.sentence = sentence
        self.retry_s = retry_s


class SyncerError(ValueError):
    """The syncer can't start with this setup. The message says how to fix it."""

    retryable = False


def unavailable_error(sentence: str) -> Refusal:
    """Build the error for a syncer that can't serve a request now, because it is starting or
    stopping. The code is "starting" in both cases: the client retries in a second, and may then
    reach this syncer's successor.
    """
    return Refusal(503, "starting", sentence, retry_s=1)
