"""Lets a learner leave after a signal, such as SIGTERM before a spot machine is reclaimed.

The handler only sets a flag. From then on `step()` returns False, and `close` sends the remaining
work. The time until the machine stops is unknown, so the learner leaves as usual: if it is killed
first, the work that it has already sent is still merged.

Under `atoll run`, SIGTERM is always handled. Otherwise a script opts in with
`SiteOptions.leave_on`, and a second signal ends the process immediately.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Sequence
from types import FrameType

from atoll.common.protocol import site
from atoll.learner.errors import JoinError


def require_main_thread(signals: Sequence[signal.Signals]) -> None:
    """Raise early if this isn't the main thread, the only one that can handle signals."""
    if signals and threading.current_thread() is not threading.main_thread():
        raise JoinError("leave_on only works in the main thread: join there, or leave it empty")


class LeaveSignal:
    """Records a signal to leave. Call `listen` and `forget` in the main thread."""

    def __init__(self) -> None:
        self.is_given = False
        """Whether the signal to leave has arrived."""
        self.name = ""
        """The name of the signal that was received."""
        self._old_handlers: dict[signal.Signals, object] = {}

    def listen(self, signals: Sequence[signal.Signals]) -> None:
        """Install a handler for each of these signals."""
        for number in signals:
            self._old_handlers[number] = signal.signal(number, self._on_signal)

    def forget(self) -> None:
        """Restore the old handlers, if this is the main thread."""
        if threading.current_thread() is not threading.main_thread():
            return
        before, self._old_handlers = self._old_handlers, {}
        for number, handler in before.items():
            signal.signal(number, handler)  # type: ignore[arg-type]  # what signal() returned

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        if self.is_given and site.is_supervised():
            return  # the scheduler, the launcher and `atoll run` may each send one
        if self.is_given:
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)
            return
        self.name = signal.Signals(number).name
        self.is_given = True
