"""Adds up what a run costs, and checks whether `max_cost` or `max_hours` is reached.

The prices come from the run's `[service]` settings:

    price_per_gb     the traffic
    price_per_hour   all machines that are paid for until the run ends, together
    machine_prices   each site's share of `price_per_hour`. It isn't added to the total again
    site_prices      by the hour, for each site that only costs money while it is in the run

`monitor.py` calls `charge` and `over_limit` about once a second. The total is saved in the run's
log, so it survives a restart. The time in which no syncer was running is charged at the last known
price.
"""

from __future__ import annotations

import time

from atoll.common.observe.account import Account, SiteAccount
from atoll.common.store.log.entries import Usage
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.core.states import TRAINING
from atoll.syncer.driver import SyncerDriver

HOUR_S = 3600.0


class Bill:
    """The running total of a run's cost. Use it on the control thread.

    Three saved records let it continue after a restart. Each is dated by `at`, a Unix time.

    Args:
        usage: The total in the run's log; None if the log has none.
        from_status: The account in the last saved status. Unlike the log, it has each site's cost.
        before_log_loss: The account of a run that lost its log, and was resumed from a copy of its
            model. The new log counts work from 0. Empty for all other runs.
    """

    def __init__(
        self,
        driver: SyncerDriver,
        usage: Usage | None,
        from_status: Account,
        before_log_loss: Account,
    ) -> None:
        self._driver = driver
        self._context = driver.context
        self._before_log_loss = before_log_loss
        self._service = driver.context.settings.service
        self.has_earlier_run = bool(before_log_loss.at)  # 0 in an empty account
        """Whether the run has lost an earlier log."""
        self.per_hour = self._service.price_per_hour
        """The hourly price of everything that is being charged for right now."""
        self._base_cost = 0.0
        """The cost so far, except for the traffic since this process started."""
        self._charged_until_s = time.monotonic()
        self._newest_account = max(from_status, before_log_loss, key=lambda account: account.at)
        """The newest saved account, from which each site's cost continues."""
        self._site_costs = {name: site.cost for name, site in self._newest_account.sites.items()}
        self._charged_prices = dict(self._service.machine_prices)
        """The hourly price of each site that is being charged for right now, of either kind."""
        if usage is None and self.has_earlier_run:
            usage = Usage(
                before_log_loss.at,
                before_log_loss.cost,
                before_log_loss.price_per_hour,
                before_log_loss.training_since,
            )
        if usage is not None:
            self._resume_from(usage)

    def _resume_from(self, usage: Usage) -> None:
        """Continue from the saved total, and charge for the time in which no syncer was running."""
        down_s = max(0.0, time.time() - usage.at)
        self._base_cost = usage.cost + usage.price_per_hour * down_s / HOUR_S
        self.per_hour = usage.price_per_hour
        self._context.log.usage = usage  # the log includes this in the entries that it writes
        if not usage.price_per_hour:  # the run had ended
            self._charged_prices = {}
        # The sites' costs were saved at another time than the total, so they have their own gap.
        saved = self._newest_account
        for name, site in saved.sites.items():
            if name in self._charged_prices:
                self._site_costs[name] += site.price_per_hour * (time.time() - saved.at) / HOUR_S
        # `max_hours` counts from the start of training. The driver normally has that time from the
        # saved status, but the status may be damaged.
        if usage.training_since is not None:
            self._driver.phase_began_at.setdefault(TRAINING, usage.training_since)

    @property
    def cost(self) -> float:
        """The run's total cost up to the last `charge`, plus the traffic since."""
        num_bytes = self._context.counts.bytes_out
        if self._context.in_bucket:  # the syncer's downloads cost money too
            num_bytes += self._context.counts.bytes_in
        return self._base_cost + self._service.price_per_gb * num_bytes / 1e9

    def charge(self) -> None:
        """Add the cost of the time since the last call, and update the hourly price for the sites
        that are now present. The next log entries record the result.
        """
        self._add_elapsed_time()
        self._update_prices()
        training_since = self._driver.phase_began_at.get(TRAINING)
        self._context.log.usage = Usage(time.time(), self.cost, self.per_hour, training_since)

    def _add_elapsed_time(self) -> None:
        """Charge for the time since the last call, at the prices that applied then."""
        now_s = time.monotonic()
        elapsed_s = now_s - self._charged_until_s
        self._base_cost += self.per_hour * elapsed_s / HOUR_S
        for name, price in self._charged_prices.items():
            cost = price * elapsed_s / HOUR_S
            self._site_costs[name] = self._site_costs.get(name, 0.0) + cost
        self._charged_until_s = now_s

    def _update_prices(self) -> None:
        """Set the hourly prices for the sites that are now in the run. An ended run is free."""
        driver, service = self._driver, self._service
        members = [] if driver.run is None else driver.run.state.roster.everybody()
        names = [member.name for member in members if member.name in service.site_prices]
        present = {name: service.site_prices[name] for name in names}
        has_ended = driver.phase == ENDED
        self._charged_prices = {} if has_ended else service.machine_prices | present
        self.per_hour = 0.0 if has_ended else service.price_per_hour + sum(present.values())

    def account(self) -> Account:
        """The run's total cost, and the work, speed and cost of each site, apart from guests."""
        driver, service = self._driver, self._service
        # Each site's price, even if it isn't being charged now. The settings override saved prices.
        prices = {name: site.price_per_hour for name, site in self._newest_account.sites.items()}
        prices |= service.machine_prices | service.site_prices
        current = {} if driver.run is None else driver.run.state.workload.sites
        sites = {}
        for name in sorted({*self._before_log_loss.sites, *current}):
            before = self._before_log_loss.sites.get(name, SiteAccount())
            now = current.get(name)  # None if the site only took part before the log was lost
            work_per_s = before.work_per_s
            if now and now.timed_duration_s:  # its speed has been measured in this run
                work_per_s = now.timed_work / now.timed_duration_s
            sites[name] = SiteAccount(
                work=before.work + (now.merged_work if now else 0.0),
                work_per_s=work_per_s,
                cost=self._site_costs.get(name, 0.0),
                price_per_hour=prices.get(name, 0.0),
            )
        stopped_at = driver.phase_began_at.get(SUSPENDED) or driver.phase_began_at.get(ENDED)
        at = stopped_at or driver.wall_clock_s()
        return Account(at, driver.phase_began_at.get(TRAINING), self.cost, self.per_hour, sites)

    def over_limit(self) -> str:
        """Why the run has to end because of `max_cost` or `max_hours`; empty if it doesn't."""
        service = self._service
        if service.max_cost and self.cost >= service.max_cost:
            return f"its cost ({self.cost:.2f}) reached max_cost = {service.max_cost:g}"
        began_s = self._driver.phase_began_at.get(TRAINING)
        if service.max_hours and began_s is not None:
            hours = (self._driver.wall_clock_s() - began_s) / HOUR_S
            if hours >= service.max_hours:
                return f"it reached max_hours = {service.max_hours:g}"
        return ""
