"""Collects notes for the user about where this site writes its results.

`own_files.py` and `hub_pushes.py` add them while the script starts, when there is no connection to
the run yet. The site sends them to the syncer when it joins, for display.
"""

from __future__ import annotations

from atoll.common.protocol.limits import LONGEST_REMARK

_remarks: list[str] = []


def add(remark: str) -> None:
    """Note what Atoll has changed about the site's output, or couldn't change."""
    _remarks.append(remark)


def as_text() -> str:
    """All remarks in one line, without repeats."""
    return "; ".join(dict.fromkeys(_remarks))[:LONGEST_REMARK]
