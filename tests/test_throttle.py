"""A problem that repeats is logged once in a while."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from atoll import throttle
from atoll.throttle import MAX_KEYS, Throttle


def test_each_key_passes_once_in_a_sync_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(throttle, "time", clock)
    warnings = Throttle(60.0)
    assert [warnings.allows(key) for key in "aab"] == [True, False, True]
    warnings.forget("a")
    assert [warnings.allows(key) for key in "ab"] == [True, False]
    clock.monotonic = lambda: 60.0
    assert warnings.allows("b")


def test_endless_keys_do_not_pass() -> None:
    warnings = Throttle(60.0)
    assert sum(warnings.allows(key) for key in range(10 * MAX_KEYS)) == MAX_KEYS
