"""The syncer's two periodic tasks, and the bill, status and history that they keep up to date.

Both run every second on the control thread. One enforces the limits on cost, time and stalled
uploads. The other records the run's status for the dashboard.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from atoll.common.observe.account import Account, account_in
from atoll.common.observe.dashboard.history import History
from atoll.common.store.log.entries import Usage
from atoll.core.states import INITIAL, TRAINING
from atoll.syncer import Refusal, SyncerError
from atoll.syncer.bill import Bill
from atoll.syncer.driver import SyncerDriver
from atoll.syncer.health_log import HealthLog
from atoll.syncer.status import StatusBoard
from atoll.threads import log_crash, start_task

log = logging.getLogger("atoll.syncer")

SWEEP_S = 1.0
"""How often the limits are checked, and the status is recorded."""


class SyncerMonitor:
    """Watches the run that `driver` serves. `on_fatal` stops the service with an error.

    The cost continues from `usage`, the total in the run's log. `earlier` is the work and cost from
    before the run lost its log, if that has happened.
    """

    def __init__(
        self,
        driver: SyncerDriver,
        usage: Usage | None,
        earlier: Account,
        on_fatal: Callable[[Exception], None],
    ) -> None:
        self.history = History(driver.context.log.blobs)
        """Earlier statuses, for the dashboard's charts."""
        last_status = self.history.past.status  # as the previous syncer saved it
        self.bill = Bill(driver, usage, account_in(last_status), earlier)
        """Adds up the run's cost, and checks its limits on cost and time."""
        self.board = StatusBoard(driver, self.bill, last_status.get("wall_times", {}))
        """Builds the run's current status."""
        self._driver = driver
        self._on_fatal = on_fatal
        self._health_log = HealthLog()

    def start(self) -> None:
        """Start both tasks. Call it on the control thread."""
        # A crash while enforcing the limits stops the service. A crash while updating the dashboard
        # is only logged.
        self._enforcing = start_task(self._enforce_limits(), on_crash=self._on_fatal)
        self._recording = start_task(self._record_status(), on_crash=log_crash)

    async def stop(self) -> None:
        """Cancel both tasks, and wait until they have ended."""
        self._enforcing.cancel()
        self._recording.cancel()
        await asyncio.wait([self._enforcing, self._recording])

    def record_last_status(self) -> None:
        """Add the status to the history once more, so that open dashboards show the end."""
        self.history.add(self.board.status())

    async def _enforce_limits(self) -> None:
        """Every second: check `max_cost` and `max_hours`, and drop uploads that have stalled."""
        driver = self._driver
        idle_s = driver.context.settings.service.upload_idle_s
        while True:
            await asyncio.sleep(min(SWEEP_S, idle_s / 2))
            self.bill.charge()
            why = self.bill.over_limit()
            if why and driver.phase == TRAINING:
                driver.context.control.ask(driver.stop_run, why)
            elif why and driver.phase in ("starting", INITIAL):  # there is nothing to merge yet
                self._on_fatal(SyncerError(f"no site has brought a model yet, and {why}"))
            for upload_key in driver.uploads.drop_idle(time.monotonic() - idle_s):
                log.info("dropped the upload of %s, fragment %d: it had stalled", *upload_key)

    async def _record_status(self) -> None:
        """Every second: add the status to the dashboard's history, and log changes of health."""
        context = self._driver.context
        while True:
            await asyncio.sleep(SWEEP_S)
            try:
                status = await context.control.answer(self.board.status)
            except Refusal:
                return  # the service is stopping
            self.history.add(status)
            self._health_log.update(status["health"])
            if self.history.needs_saving:
                await context.workers.work(self.history.save)
