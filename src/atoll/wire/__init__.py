"""Turns messages into bytes and back: control frames, the protocol's version, records for tapes.

Nothing here opens a socket. Bytes only ever become instances of the classes that are listed here.
This package checks types, sizes and ranges. Whether a message makes sense is for the cores to
decide.
"""

from __future__ import annotations


class WireError(ValueError):
    """A frame, header or file was refused. It has changed nothing.

    `code` is for programs and counters, `sentence` for people.
    """

    def __init__(self, code: str, sentence: str):
        super().__init__(f"{code}: {sentence}")
        self.code = code
        self.sentence = sentence
