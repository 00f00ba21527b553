"""Encodes and decodes control frames: the JSON messages between a learner and the syncer.

A learner only sends a `LearnerReport`, and the syncer only sends `News`, so the frames
have no type tag. `decode` is safe for untrusted input: it either returns a message whose fields are
all within their limits (`limits.py`), or raises `WireError`. Whether the message makes sense, and
whether its sender may send it, is checked later.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any, TypeVar

import msgspec

from atoll.common.protocol import WireError
from atoll.common.protocol.constants import LEARNER_FRAME_BYTES
from atoll.common.protocol.limits import CLIPPED, LONGEST_PROBLEM, check_limits
from atoll.core.messages import LearnerReport, News

_SHOWN = 200
"""A WireError quotes at most this many characters of the decoder's error."""

M = TypeVar("M", LearnerReport, News)

_encoder = msgspec.json.Encoder()
# Created at import: msgspec may crash if two threads first use a class at the same time.
_decoders: dict[type, msgspec.json.Decoder[Any]] = {
    kind: msgspec.json.Decoder(kind) for kind in (LearnerReport, News)
}


def encode(message: LearnerReport | News) -> str:
    """Encode a message as a text frame, truncating human-readable fields that are too long."""
    if isinstance(message, LearnerReport):
        times = (message.step_s, message.step_age_s, message.fetch_s)
        if not all(map(math.isfinite, times)):  # JSON would encode them as null
            raise WireError("malformed", "a time in a LearnerReport message is not finite")
    elif len(message.problem) > LONGEST_PROBLEM:
        message = replace(message, problem="")  # the learner shows `why` instead
    for name, longest in CLIPPED.items():
        text = getattr(message, name, "")
        if len(text) > longest:
            clipped: dict[str, Any] = {name: text[: longest - 1] + "…"}
            message = replace(message, **clipped)
    try:
        return _encoder.encode(message).decode()
    except UnicodeError as error:
        raise WireError("malformed", "a string in the message isn't valid Unicode") from error


def decode(frame: str | bytes, kind: type[M], limit_bytes: int = LEARNER_FRAME_BYTES) -> M:
    """Decode a frame. `kind` is the only message type that its sender may send."""
    num_bytes = len(frame)
    if num_bytes <= limit_bytes and isinstance(frame, str) and not frame.isascii():
        num_bytes = len(frame.encode(errors="surrogatepass"))
    if num_bytes > limit_bytes:
        raise WireError("too_large", f"a frame of more than {limit_bytes} bytes")
    try:
        message: M = _decoders[kind].decode(frame)
        check_limits(message)
        return message
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        # The error may quote what was sent, so shorten it and escape control characters.
        why = str(error)[:_SHOWN]
        why = why if why.isprintable() else ascii(why)
        raise WireError("malformed", f"not {kind.__name__}: {why}") from error
