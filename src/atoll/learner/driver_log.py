"""Tells the user what the driver (`driver.py`) is doing: what to log, how often, at which level."""

from __future__ import annotations

import logging
import time

from atoll.common.protocol import site
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.learner.state import READING, LearnerState
from atoll.core.reasons import ENDED, SUSPENDED, Reason
from atoll.learner.channel import Channel
from atoll.learner.transfers import Transfers
from atoll.throttle import Throttle

WARN_AGAIN_S = 60.0
"""A warning that repeats within this time isn't logged."""
LOG_JOINING_EVERY_S = 30.0
"""How often to log what `join` is waiting for."""
LOST = "link_down"
"""The key under which warnings about a lost connection are rate-limited."""
INFO_CODES = frozenset({"finishing", "joined", "left", "ended", "mended", "merged", "steps"})
"""Notes with these codes are logged at INFO level rather than as warnings."""
DEBUG_CODES = frozenset({"replaced", "counted", "closed"})
"""Harmless reasons for not merging a pseudo-gradient: another one contains its work, or
the run is over.
"""

log = logging.getLogger("atoll.learner")


class DriverLog:
    """Logs for the learner `name`. It reads the driver's `channel`, and never changes it."""

    def __init__(self, name: str, store: str, channel: Channel, transfers: Transfers):
        self.name, self.channel, self.transfers = name, channel, transfers
        self._store = store
        """The address of the run's bucket; empty if the syncer is reached over the network."""
        self._warnings = Throttle(WARN_AGAIN_S)
        self._log_joining_at_s = time.monotonic() + LOG_JOINING_EVERY_S

    def still_joining(self, state: LearnerState) -> None:
        """Tell the user what `join` is waiting for: a large model is slow to transfer."""
        now_s = time.monotonic()
        if self.channel.joined or self.channel.trouble or now_s < self._log_joining_at_s:
            return
        self._log_joining_at_s = now_s + LOG_JOINING_EVERY_S
        doing = "waiting for another site to send the initial weights"
        if state.own_weights.status == READING:
            doing = "reading this site's weights"
        elif state.is_sending_initial:
            doing = "sending the initial weights"
        elif state.has_run_begun:
            total = len(state.holdings)
            num_received = sum(fragment.fetched >= 0 for fragment in state.holdings)
            so_far = f"{self.transfers.transport.num_received / 1e6:,.0f} MB so far"
            doing = f"downloading the model: {num_received} of {total} fragments received, {so_far}"
        log.info("%s: still %s", self.name, doing)

    def link_down(self, down: ev.LinkDown) -> None:
        """Warn that the syncer can't be reached."""
        # A syncer that connects but never answers gets its own warning.
        if self._warnings.allows("mute" if down.is_mute else LOST):
            meanwhile = "; still training" if self.channel.joined else ""
            text = "%s: no connection to the syncer: %s%s"
            # `is_passing`: the outage may end, so `atoll up` shouldn't keep showing this warning.
            log.warning(text, self.name, down.why, meanwhile, extra={"is_passing": True})

    def link_restored(self) -> None:
        """Say that an outage is over. The next one gets a warning at once."""
        self._warnings.forget(LOST)
        if self.channel.joined:
            log.info("%s: the syncer is back", self.name)

    def note(self, reason: Reason) -> None:
        """Log a note of the core, at the level that its code calls for."""
        level = logging.INFO if reason.code in INFO_CODES else logging.WARNING
        if reason.code in DEBUG_CODES:
            level = logging.DEBUG
        if level == logging.WARNING and not self._warnings.allows(reason.code):
            level = logging.DEBUG
        log.log(level, "%s: %s", self.name, reason)

    def ended(self, over: fx.Over) -> None:
        """Say why the learner has stopped."""
        if over.failed:
            # Avoid showing it twice: `join` raises it, and a site of a suspended run prints it.
            is_shown = not self.channel.joined or over.reason.code == SUSPENDED
            level = logging.DEBUG if is_shown else logging.ERROR
            log.log(level, "%s: %s", self.name, over.reason)
        elif over.reason.code == ENDED and not site.is_under_up():  # `atoll down` saves the model
            where = "" if self._store else " (on the syncer's machine)"
            text = "%s: %s. To save the model: atoll export %s --out model%s"
            log.info(text, self.name, over.reason, self._store or "RUN_FOLDER", where)
        else:
            log.info("%s: %s", self.name, over.reason)
