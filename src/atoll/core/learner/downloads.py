"""Decides which versions of the model's fragments a learner downloads, and when.

The syncer announces each newly merged version of a fragment (`Holding.latest`). `order_fetches`
runs after every event, and tells the driver to download what the learner lacks. The driver answers
with `Fetched` or `FetchFailed`. `installs.py` then has the version *installed*, which applies it
to the parameters. In a `Holding`, the learner's state for one fragment, a version of -1 means none.

A download is usually small: only the changes since the version that the learner has. It is *large*
if it is the whole fragment, or the changes from many versions.
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.arithmetic import smooth, total
from atoll.core.events import NEVER
from atoll.core.learner import last_cut
from atoll.core.learner.state import INSTALLED, JOINING, LEAVING, READING, Holding, LearnerState
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings


def is_too_stale(holding: Holding, base: int, settings: ProtocolSettings) -> bool:
    """Whether the syncer would refuse a pseudo-gradient that was trained from version `base`."""
    return holding.latest - base > settings.max_staleness


class LearnerDownloads:
    """Orders a learner's downloads, and records their results."""

    def __init__(self, settings: ProtocolSettings, state: LearnerState, out: fx.Outbox):
        self.settings = settings
        self.state = state
        self._out = out

    def order_fetches(self) -> None:
        """Download newer versions, but run only one large download at a time.

        A download restarts when the next version is out, so on a slow link parallel downloads would
        never finish. The fragments take turns. Otherwise the first fragments would be outdated
        again before the last fragments had arrived at all, and work on the last fragments would
        never be merged.
        """
        state = self.state
        if not state.has_run_begun or not state.linked:
            return
        if state.own_weights.status == READING:
            return  # the weights that the script has loaded may save the download of version 0
        for holding in sorted(state.holdings, key=lambda holding: holding.fetch_began_s):
            if self._should_fetch(holding):
                holding.fetching, holding.fetch_began_s = holding.latest, self.state.now_s
                reason = Reason(
                    "behind", f"holds {holding.base}, but the latest is {holding.latest}"
                )
                full = holding.needs_full_fetch
                fetch = fx.Fetch(holding.number, holding.latest, holding.digest, full, reason)
                self._out.add(fetch)

    def _should_fetch(self, holding: Holding) -> bool:
        """Whether to start downloading this fragment's newest version now."""
        state = self.state
        if holding.latest <= holding.newest_here:
            return False
        if holding.fetching >= 0 or holding.fetch_retry_at_s < NEVER:
            return False  # a download is under way, or has just failed
        if state.phase == LEAVING and not last_cut.must_wait(holding, state):
            return False  # the loop has ended, and the last upload doesn't need this version
        is_own_version_0 = holding.fetched == 0 and state.own_weights.status == INSTALLED
        was_downloaded = holding.fetched >= 0 and not is_own_version_0
        if state.phase == JOINING and was_downloaded:
            return False  # fetch missing fragments first, so that training can start
        if not self._is_large(holding):
            return True
        return not any(other.fetching >= 0 and self._is_large(other) for other in state.holdings)

    def _is_large(self, holding: Holding) -> bool:
        """Whether the download is the whole fragment, or the changes from many versions."""
        return holding.newest_here < 0 or is_too_stale(holding, holding.newest_here, self.settings)

    def backlog(self) -> int:
        """How many versions aren't downloaded yet, apart from each fragment's newest."""
        return total(
            max(0, holding.latest - holding.newest_here - 1) for holding in self.state.holdings
        )

    def fetched(self, event: ev.Fetched) -> None:
        """A version was downloaded, and can be installed."""
        holding = self.state.holding(event.fragment)
        if holding is None or holding.fetching < 0:
            text = f"fragment {event.fragment} was not asked for"
            self._out.refuse(self.state.name, "unasked", text)
            return
        # Measure the usual download time, but not while joining, when all fragments come together.
        if holding.base >= 0 and self.state.phase != JOINING:
            self.state.fetch_s = smooth(self.state.fetch_s, self.state.now_s - holding.announced_s)
        holding.fetching, holding.needs_full_fetch = -1, False
        holding.fetched = max(holding.fetched, event.version)

    def fetch_failed(self, event: ev.FetchFailed) -> None:
        """A download failed. Try again after a pause."""
        holding = self.state.holding(event.fragment)
        if holding is None or holding.fetching < 0:
            return
        holding.fetching, holding.needs_full_fetch = -1, event.full
        holding.fetch_retry_at_s = self.state.now_s + self.settings.retry_s
        self._out.note("fetch_failed", f"fragment {event.fragment}: {event.why}")
