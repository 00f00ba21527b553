"""Polls a run's status, for programs that don't train, such as `atoll watch` and `atoll up`.

Over the network, a `Watcher` asks the syncer (`syncer_client.py`). For a run in a store (a bucket
or a shared folder), it reads the status that the syncer saves there every few seconds. The run's
*invite* says which of the two applies.

It isn't an error if the syncer doesn't answer a poll, because it may be restarting. The result then
contains the last known status, the reason, and how long the syncer has been silent. After a run has
ended, its final status is read from its folder or bucket.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field

from atoll.common.observe.dashboard.history import SAVE_EVERY_S
from atoll.common.observe.dashboard.past import Past, load_history
from atoll.common.observe.status import Status, is_at_rest, load_status
from atoll.common.protocol.constants import HISTORY, STATUS
from atoll.common.protocol.invite import Invite
from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.log import OtherRun
from atoll.common.store.log.identity import check_run
from atoll.common.store.log.reader import is_being_written
from atoll.common.store.places import store_at
from atoll.common.syncer_client import (
    ENTRY_S,
    RefusedHereError,
    SyncerAnswer,
    UnreachableError,
    ask_syncer,
)

FRESH_S = 3 * SAVE_EVERY_S
"""A status in the store counts as current if the syncer has saved it within this time."""


@dataclass(frozen=True, slots=True)
class Poll:
    """The result of one poll."""

    status: Status
    """The run's status, or the last known one if the syncer didn't answer."""
    why: str = ""
    """Why the syncer didn't answer; empty if it did."""
    silent_s: float = 0.0
    """How long polls have gone unanswered."""
    is_store_at_fault: bool = False
    """Whether the store is down or its listings lag, so that nothing is known about the syncer."""

    @property
    def answers(self) -> bool:
        """Whether the syncer answered."""
        return not self.why


@dataclass(slots=True)
class Watcher:
    """Polls a run's status, and remembers the last status that it received."""

    invite: Invite
    blobs: Blobs | None = None
    """The store with the run's log, if this machine can read it."""
    _last_status: Status = field(default_factory=Status)
    """The newest status that we know; empty if there is none yet."""
    _silent_since_s: float | None = None
    """The monotonic time of the first unanswered poll in a row. None while the syncer answers."""
    _status_date: float = 0.0
    """When the syncer last wrote its status, by its own clock; 0 until we have read one."""
    _seen_active_s: float = -math.inf
    """The monotonic time when we last saw `_status_date` change or the log grow. Unlike the date
    itself, this also works if the two wall clocks disagree.
    """

    def __post_init__(self) -> None:
        if self.blobs is None and self.invite.store:
            self.blobs = store_at(self.invite.store)

    def ask(self, path: str) -> SyncerAnswer:
        """Get a JSON document from the syncer. Raises StoreError or RefusedHereError."""
        if self.invite.store and path == STATUS:
            return self._status_in_store()
        try:
            return ask_syncer(self.invite, "GET", path)
        except RefusedHereError as error:
            if not self._final_status():
                raise
            # Our run is over, and another run's syncer may have taken over the address.
            return SyncerAnswer({}, str(error))

    def _status_in_store(self) -> SyncerAnswer:
        """Read the status that the syncer saves in the store every few seconds.

        The status stays there if the syncer dies, so it only counts as an answer if there is a sign
        that the syncer is still running.
        """
        assert self.blobs is not None, "a run in a store can be read"
        check_run(self.blobs, self.invite.run_id)  # raises OtherRun if a new run has this name
        saved = load_history(self.blobs)
        now_s = time.monotonic()
        if self._status_date and saved.at != self._status_date:
            self._seen_active_s = now_s
        self._status_date = saved.at
        has_recent_date = abs(time.time() - saved.at) < FRESH_S
        has_changed_recently = now_s - self._seen_active_s < FRESH_S
        if saved.status and (has_recent_date or has_changed_recently):
            return SyncerAnswer(saved.status)
        # The status looks old, but the syncer's clock may differ from ours, or the store's listings
        # may lag. A log that is still growing shows that the syncer is running. Wait for an entry
        # only if silence would be news, so that polls of a stopped run return at once.
        expects_syncer = self._silent_since_s is None and not is_at_rest(saved.status)
        wait_s = ENTRY_S if expects_syncer else 0.0
        if is_being_written(self.blobs, wait_s) and saved.status:
            self._seen_active_s = now_s
            return SyncerAnswer(saved.status)
        return SyncerAnswer({}, "its syncer hasn't written anything for a while")

    def _final_status(self) -> Status:
        """The saved status of a run that has ended or is suspended. Empty for any other run, or if
        this machine can't read the run's store.
        """
        saved = {} if self.blobs is None else load_status(self.blobs)
        return saved if is_at_rest(saved) else {}

    def poll(self) -> Poll:
        """Ask for the status. Blocks for a few seconds at most."""
        is_store_at_fault = False
        try:
            status, why = self.ask(STATUS)
            if status:
                self._last_status = status
                self._silent_since_s = None
                return Poll(status)
            self._last_status = self._final_status() or self._last_status
        except OtherRun:  # a StoreError too, but waiting won't help
            raise
        except StoreError as error:
            why = str(error)
            is_store_at_fault = True
        now_s = time.monotonic()
        if self._silent_since_s is None:
            self._silent_since_s = now_s
        return Poll(self._last_status, why, now_s - self._silent_since_s, is_store_at_fault)


def dashboard_address(invite: Invite) -> str:
    """The URL of the run's dashboard. With TLS, the URL includes a read-only pass (credential).

    Empty for a run in a store, because its syncer isn't reachable from other machines.
    """
    if invite.store:
        return ""
    address = invite.addresses[0]
    if not invite.has_tls:
        return f"http://{address}/"
    return f"https://{address}/#{invite.pass_.watch_only().text}"


def history_of(watcher: Watcher) -> Past:
    """The data for the dashboard. Falls back to the saved copy if the syncer doesn't answer."""
    document, why = watcher.ask(HISTORY)
    if isinstance(document, Past):
        return document
    past = load_history(watcher.blobs) if watcher.blobs is not None else Past()
    if not past.status:
        raise UnreachableError(
            f"the syncer for run {watcher.invite.run!r} isn't responding ({why}), and this "
            "machine has no copy of the run: start the syncer, or use the run's own "
            "folder"
        )
    return past
