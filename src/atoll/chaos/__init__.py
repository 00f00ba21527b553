"""Fault injection: kills, freezes and disconnects real processes, which have to recover."""

from __future__ import annotations
