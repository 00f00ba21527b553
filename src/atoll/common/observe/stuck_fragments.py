"""Warns if a fragment of the model isn't being merged while the other fragments are.

Fragments are merged in turn, and each merge raises a fragment's version by one. The time since the
run's last merge doesn't show a stuck fragment: with seven of eight fragments stuck, merges still
happen. A timeout per fragment isn't enough either, because slow learners and a long sync interval
delay all fragments. So each fragment is also compared with the others.
"""

from __future__ import annotations

from typing import NamedTuple

from atoll.common.observe.status import Status

MISSED_TURNS = 4
"""A fragment is stuck if it hasn't been merged for more than `STUCK_AFTER_S`,
while another one has been merged this many times.
"""
STUCK_AFTER_S = 60.0
"""The least time without a merge before a fragment counts as stuck: twice a first round's limit."""


class _LastMerge(NamedTuple):
    """When a fragment's last merge was seen, and the versions of all fragments at that time."""

    seen_s: float
    versions: list[int]


class StuckFragmentWatch:
    """Tracks when each fragment was last merged. `health.py` calls `warning` with the status."""

    def __init__(self) -> None:
        self._last_merges: list[_LastMerge] = []
        """Each fragment's last merge, by fragment number."""

    def warning(self, now_s: float, status: Status) -> str:
        """Record the new merges, and describe the fragment that is stuck longest; empty if none."""
        fragments = status.get("fragments", [])
        versions = [fragment["version"] for fragment in fragments]
        if not self._last_merges:
            self._last_merges = [_LastMerge(now_s, versions)] * len(versions)
        stuck = []  # each as the time of its last merge, and its number
        for index, last in enumerate(self._last_merges):
            # The most merges that any fragment has had since this fragment's last merge.
            missed = max(new - old for new, old in zip(versions, last.versions, strict=True))
            if versions[index] != last.versions[index]:
                self._last_merges[index] = _LastMerge(now_s, versions)
            elif missed >= MISSED_TURNS and now_s - last.seen_s > STUCK_AFTER_S:
                stuck.append((last.seen_s, index))
        if not stuck:
            return ""
        since_s, oldest = min(stuck)
        more = f" (and {len(stuck) - 1} more)" if len(stuck) > 1 else ""
        why = fragments[oldest]["refused"] or fragments[oldest]["doing"] or "it isn't being called"
        return f"fragment {oldest}{more} was last merged {now_s - since_s:.0f} s ago: {why}"
