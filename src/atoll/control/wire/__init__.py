"""Turns messages into bytes and back: control frames, the protocol version, records for tapes.

Nothing here opens a socket. Decoding only ever creates instances of the classes listed here.
This package checks types, sizes and ranges. Whether a message makes sense is for the cores to
decide.
"""

from __future__ import annotations


class WireError(ValueError):
    """A frame, header or file was refused. Nothing was changed.

    `code` is for programs and counters, `sentence` for people.
    """

    retryable = False

    def __init__(self, code: str, sentence: str):
        super().__init__(f"{code}: {sentence}")
        self.code = code
        self.sentence = sentence
