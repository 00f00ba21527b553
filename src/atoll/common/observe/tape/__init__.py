"""Tapes: recordings of every event that a run's cores received, and every decision they made.

`atoll verify` replays them, and checks that the same events lead to the same decisions.
"""
