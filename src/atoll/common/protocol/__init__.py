"""The formats of the messages between learners and the syncer, and who may send them.

    constants.py    the protocol's version, paths, headers and sizes
    file_format.py  the version number of Atoll's files
    frames.py       control messages as JSON
    limits.py       the allowed size or range of each field in a control message
    letters.py      the same messages as signed files, for learners that only share a bucket
    model_files.py  a model's configuration and tokenizer
    sanitize.py     removes code and paths from those files
    records.py      the cores' events, effects and states as bytes, for tapes and snapshots
    passes.py       access credentials, which say who may do what in a run
    invite.py       a pass, with the syncer's address (`addresses.py`) and certificate (`tls.py`)
    private.py      reads and writes files that contain secrets
    site.py         what a training process and `atoll run` tell each other

`atoll.common.links` carries the messages. This package checks their types, sizes and ranges, and
the cores (`atoll.core`) decide whether they make sense. Decoding only creates instances of the
classes that are listed here. The run's secret is never printed, logged or sent.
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


class AccessError(Exception):
    """An invite, a pass or a certificate can't be used. The message says how to fix it."""

    retryable = False
