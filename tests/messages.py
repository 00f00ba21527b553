"""The next message of a scripted learner or syncer. Both messages hold a whole state."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from atoll.core.messages import LearnerReport, News, RunProgress

STANDING_ONCE = {"ahead": 0, "leaving": "", "is_done": True}
NEWS_ONCE = {"fragments": (), "fates": (), "refused": "", "final": False}
"""The fields that a scripted side doesn't repeat, with their values when it has nothing to say."""


def next_standing(last: LearnerReport, heard: News | None, **changes: Any) -> LearnerReport:
    """The standing after `last`, which acknowledges the news that were `heard` last."""
    known = {"epoch": heard.epoch, "heard": heard.number} if heard else {"epoch": 0, "heard": 0}
    return replace(last, **{**STANDING_ONCE, **known, "number": last.number + 1, **changes})


def next_news(last: News, **changes: Any) -> News:
    """The news after `last`. The `changes` may also be fields of `News.run`."""
    of_run = {name: changes.pop(name) for name in RunProgress._fields if name in changes}
    run = last.run._replace(**of_run)
    return replace(last, **{**NEWS_ONCE, "number": last.number + 1, "run": run, **changes})
