"""Records the signals that tell a supervisor to stop: SIGTERM, SIGINT (Ctrl-C) and SIGHUP.

The handler only sets fields, which the supervisor's loops poll. That way the command gets time to
leave the run before it is killed.
"""

from __future__ import annotations

import signal
import time


class StopSignal:
    """Whether and when a stop signal has arrived."""

    def __init__(self) -> None:
        self._first_at_s: float | None = None
        """When the first stop signal arrived; None if there was none."""
        self._is_hurried = False
        """Whether the user has pressed Ctrl-C again, and doesn't want to wait."""

    def install_handlers(self) -> None:
        """Begin to catch the signals. Only the main thread may call this."""
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:  # nohup ignores SIGHUP: keep it so
                signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, _: object) -> None:
        """Schedulers repeat SIGTERM, so only a second Ctrl-C ends the grace period early."""
        if self._first_at_s is None:
            self._first_at_s = time.monotonic()
        elif number == signal.SIGINT:
            self._is_hurried = True

    @property
    def has_arrived(self) -> bool:
        """Whether any stop signal has arrived."""
        return self._first_at_s is not None

    def is_in_grace_period(self, grace_s: float) -> bool:
        """Whether the first signal came less than `grace_s` ago, and the user isn't in a hurry."""
        if self._first_at_s is None or self._is_hurried:
            return False
        return time.monotonic() < self._first_at_s + grace_s
