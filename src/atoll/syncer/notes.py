"""Logs the syncer's decisions and refusals, and remembers who recently sent unusable work.

A learner can provoke any number of refusals, each with text of its own choice. So repeated messages
are skipped, and both the length and the number of lines are limited. Everything runs on the control
thread.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable

from atoll.core.method.quorum import ABANDONED
from atoll.core.reasons import Reason

BLAMED_S = 60.0
"""How long the status flags a learner after it last sent unusable work."""
TRANSIENT = ("busy", "steps_again", "disk", ABANDONED)
"""The codes of problems that often resolve themselves, and are only logged at debug level. If
nothing is merged for a long time, `Health` reports that.
"""
LONGEST_LINE, MAX_LINES = 600, 300
"""Limits on what is logged: characters per line, and lines per minute."""
MAX_REMEMBERED = 4096
"""How many messages are remembered to detect repeats."""
NUM_RECENT = 50

log = logging.getLogger("atoll.syncer")


class Notes:
    """A rate-limited logger. It calls `count_refusal` with the code of every refusal, logged or
    not.
    """

    def __init__(self, count_refusal: Callable[[str], None]) -> None:
        self.recent = deque[str](maxlen=NUM_RECENT)
        """The most recently logged lines, for the status."""
        self._count_refusal = count_refusal
        self._last_sentences: dict[tuple[str, str], str] = {}
        """The last message for each learner and code. All decisions share the key `("", "")`."""
        self._minute = 0
        self._num_lines = 0
        """How many lines were logged or suppressed in the current minute."""
        self._blamed: dict[str, tuple[float, Reason]] = {}

    def decided(self, reason: Reason) -> None:
        """Log a decision, unless it repeats the last one."""
        if self._is_new(("", ""), reason):
            self._log(logging.INFO, reason.code, str(reason))

    def refused(self, learner: str, reason: Reason) -> None:
        """Count a refusal, and log it unless it repeats that learner's last one with this code."""
        self._count_refusal(reason.code)
        if self._is_new((learner, reason.code), reason):
            level = logging.WARNING if learner in self.blamed() else logging.INFO
            self._log(level, reason.code, f"refused {learner}: {reason}")

    def blame(self, learner: str, reason: Reason) -> None:
        """Log and remember that a learner's work is unusable."""
        earlier = self.blamed().get(learner)
        if earlier is None:
            self._last_sentences.pop((learner, reason.code), None)  # log it again, as a warning
        else:
            reason = earlier  # keep the first reason, or every variant of it would be logged
        self._blamed[learner] = (time.monotonic(), reason)
        self.refused(learner, reason)

    def blamed(self) -> dict[str, Reason]:
        """Learners that sent unusable work in the last minute, and why."""
        since_s = time.monotonic() - BLAMED_S
        return {name: reason for name, (at_s, reason) in self._blamed.items() if at_s > since_s}

    def _is_new(self, key: tuple[str, str], reason: Reason) -> bool:
        """Whether a message differs from the last one under this key. Also remembers it."""
        if self._last_sentences.get(key) == reason.sentence:
            return False
        if len(self._last_sentences) > MAX_REMEMBERED:
            self._last_sentences.clear()
        self._last_sentences[key] = reason.sentence
        return True

    def _log(self, level: int, code: str, text: str) -> None:
        text = _escaped(text[:LONGEST_LINE])
        if code in TRANSIENT:
            log.debug("%s", text)
            return
        minute = int(time.monotonic() / 60)
        if minute != self._minute:
            self._minute, self._num_lines = minute, 0
        self._num_lines += 1
        if self._num_lines < MAX_LINES:
            log.log(level, "%s", text)
            self.recent.append(text)
        elif self._num_lines == MAX_LINES:  # a learner may be trying to fill the disk
            log.warning("more than %d messages in a minute: not logging the rest", MAX_LINES)


def _escaped(text: str) -> str:
    """Escape control characters, which text from a learner may contain."""
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
