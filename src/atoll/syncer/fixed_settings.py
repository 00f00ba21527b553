"""Refuses to continue a run if a setting that its log depends on has changed.

These *fixed settings* are the number of fragments and how they are merged. The log stores them when
the run begins. `SyncerSettings.fixed_values` returns the current ones in the same form:

    {"P": ..., "merge": {"rule": ..., "outer": {"lr": ..., "momentum": ...}, ...}}

A merge setting that the user has left to Atoll has the value `AUTO`.
"""

from __future__ import annotations

from typing import Any

from atoll.common.store.log.reader import Recovered
from atoll.syncer import SyncerError
from atoll.syncer.settings import SyncerSettings
from atoll.syncer.settings_tables import AUTO


def check_fixed_settings(settings: SyncerSettings, recovered: Recovered) -> None:
    """Raise SyncerError if a setting that the log depends on has changed since the run began."""
    for name, value in settings.fixed_values().items():
        before = recovered.numbers.get(name)
        if name == "merge" and before:
            before = _comparable_merge_settings(before, value)
        if before != value:
            raise SyncerError(
                f"{name} = {value}, but this run started with {before}: "
                "set it back, or start a new run under another name"
            )


def _comparable_merge_settings(before: dict[str, Any], now: dict[str, Any]) -> dict[str, Any]:
    """Adapt the merge settings that a run began with (`before`), so that they equal the current
    settings (`now`) unless the user has changed something.

    An upgrade of Atoll may remove keys, or change the defaults of [outer]. Neither counts as a
    change, because the run has stored the outer optimizer's settings that it really uses.
    """
    outer = {
        key: AUTO if value == AUTO else before["outer"].get(key)
        for key, value in now["outer"].items()
    }
    return {key: before.get(key) for key in now} | {"outer": outer}
