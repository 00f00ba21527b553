"""Picks the warnings, events and crashes that `atoll up` shows, so that each is shown only once.

Every poll repeats the warnings and recent events that the previous poll had. `LaunchCore` passes
them all to `Notices`, which yields an action for those that are new.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping

from atoll.common.observe.health import DEGRADED, HEALTHY, STOPPED
from atoll.common.observe.status import Status
from atoll.launcher.actions import Action, PartAction, Show
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.node.part import PartState

SHOWN_EVENTS = ("lost", "healed", "restarted", HEALTHY, DEGRADED, STOPPED)
"""The kinds of the syncer's events that are shown to the user."""


class Notices:
    """Remembers what the user has been shown."""

    def __init__(self) -> None:
        self._last_event_at = math.inf
        """The run's events up to this Unix time are old, or have been shown already."""
        self._shown: set[object] = set()
        """The subjects for which `_once` has yielded an action."""

    def show_events_after(self, at: float) -> None:
        """Show only the run's events after this Unix time. Until this is called, none is shown."""
        self._last_event_at = at

    def of_status(
        self, status: Status, starting_sites: Collection[str], is_outage_expected: bool
    ) -> Iterator[Action]:
        """Show what is new in the syncer's status.

        The events of `starting_sites` are skipped. With `is_outage_expected`, so are the events of
        the whole run, such as "degraded".
        """
        if why := status.get("merging_why"):
            model = "training from scratch" if status["merges_as_new"] else "a fine-tune"
            yield from self._once(why, Show("run", f"is treated as {model}: {why}"))
        yield from self.of_warnings(SYNCER, status.get("warnings", ()))
        yield from self.of_warnings("run", status.get("site_warnings", ()))
        for at, kind, site, text in status.get("events", ()):
            # `site` is empty for an event of the whole run.
            is_expected = (site in starting_sites) if site else is_outage_expected
            # If the syncer has stopped the sites, the error that ends `up` already says why.
            is_expected |= kind == STOPPED and bool(status.get("stopped_why"))
            if at > self._last_event_at and kind in SHOWN_EVENTS and not is_expected:
                yield _event_message(status, kind, site, text)
            self._last_event_at = max(self._last_event_at, at)

    def of_warnings(self, name: str, warnings: Collection[str]) -> Iterator[Action]:
        """Show the warnings of `name` that haven't been shown yet, even for another site."""
        for warning in warnings:
            text = warning.removeprefix(f"{name}: ")
            yield from self._once(text, Show(name, f"warns: {text}"))

    def of_crash(self, name: str, state: PartState) -> Iterator[Action]:
        """Show the latest crash of the syncer or a site, if it is new."""
        if num_crashes := state.node.num_crashes:
            yield from self._once(("crash", name, num_crashes), PartAction("show_crash", name))

    def of_takeover(self, sites: Mapping[str, PartState]) -> Iterator[Action]:
        """Show which site's standby has become the syncer, if that is new."""
        for name, state in sites.items():
            if state.is_active and state.node.standby == "serving":
                yield from self._once(
                    ("takeover", name), Show(name, "has taken over as the syncer")
                )

    def _once(self, subject: object, action: Action) -> Iterator[Action]:
        """Yield `action`, unless an action has been yielded for `subject` before."""
        if subject not in self._shown:
            self._shown.add(subject)
            yield action


def _event_message(status: Status, kind: str, site: str, text: str) -> Show:
    # The text of a "restarted" event already names the syncer.
    name = "" if kind == "restarted" else site or "run"
    if status.get("missing") and kind == status["health"]["state"]:
        # Unlike the event, the health says whether the missing sites are being restarted.
        return Show(name, f"{kind}: {status['health']['why']}")
    return Show(name, text)
