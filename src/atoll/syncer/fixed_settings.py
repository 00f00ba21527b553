"""Refuses to continue a run if a setting that its log depends on has changed.

These *fixed settings* are the number of fragments and how they are merged. The log stores them when
the run begins. `SyncerSettings.fixed_values` returns the current ones in the same form:

    {"P": ..., "merge": {"rule": ..., "outer": {"lr": ..., "momentum": ...}, ...}}

A merge setting that the user has left to Atoll has the value `AUTO`. Every value has to equal the
stored one, with two exceptions among the merge settings:

* A stored key that no longer exists is ignored, because an upgrade of Atoll may remove keys.
* A key of "outer" (the outer optimizer) that is now `AUTO` matches any stored value, even one that
  the user had set. The run has saved the values that it really uses, and goes on with those.
"""

from __future__ import annotations

from typing import Any

from atoll.common.store.log.reader import Recovered
from atoll.syncer import SyncerError
from atoll.syncer.settings import SyncerSettings
from atoll.syncer.settings_tables import AUTO


def check_fixed_settings(settings: SyncerSettings, recovered: Recovered) -> None:
    """Raise SyncerError if a setting that the log depends on has changed since the run began."""
    for name, current in settings.fixed_values().items():
        stored = recovered.numbers.get(name)
        if name == "merge" and stored:
            _check_merge_settings(current, stored)
        elif current != stored:
            raise _changed_error(name, current, stored)


def _check_merge_settings(current: dict[str, Any], stored: dict[str, Any]) -> None:
    """Raise SyncerError if the merge settings differ, apart from the two exceptions above."""
    # The error prints this beside `current`, so it may only differ where a change is refused.
    required = {key: stored.get(key) for key in current}
    required["outer"] = {
        key: AUTO if value == AUTO else stored["outer"].get(key)
        for key, value in current["outer"].items()
    }
    if current != required:
        raise _changed_error("merge", current, required)


def _changed_error(name: str, current: object, at_start: object) -> SyncerError:
    return SyncerError(
        f"{name} = {current}, but this run started with {at_start}: "
        "set it back, or start a new run under another name"
    )
