"""Fixtures: the scripted syncer from `tests/learner`."""

from __future__ import annotations

from learner.conftest import new_syncer

__all__ = ["new_syncer"]
