"""The dashboard's HTML: it loads nothing else, and texts of a run can't change it."""

from __future__ import annotations

import json
import re
from pathlib import Path

from atoll.common.observe.dashboard import document, standalone_html
from common.observe.dashboard.made_up import history_of


def test_dashboard_is_small_and_loads_nothing_else() -> None:
    dashboard = document()
    assert not re.findall(r'<link rel="stylesheet"|<script[^>]+src=|@import|url\(', dashboard.html)
    assert len(dashboard.html.encode()) < 150_000
    assert "unsafe" not in dashboard.policy
    assert dashboard.policy.count("sha256-") == 4


def test_text_of_a_learner_cannot_break_a_saved_dashboard(tmp_path: Path) -> None:
    past = history_of(tmp_path, 1, 2)
    hostile = "</script><script>alert(1)</script><!--"
    past.status["learners"]["island-0"]["process"] = hostile
    html = standalone_html(past)
    assert hostile not in html
    inside = re.search(r'id="saved">(.*?)</script>', html, re.DOTALL)
    assert inside is not None
    assert json.loads(inside[1])["status"]["learners"]["island-0"]["process"] == hostile
