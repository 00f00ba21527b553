"""Tapes: recordings of every event that the cores of a run received, and every decision they made.

`atoll verify` replays them, and checks that the same events lead to the same decisions.
"""
