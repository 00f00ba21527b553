"""The thresholds for the warning about short runs agree with the studies."""

from __future__ import annotations

import pytest

from atoll.core.quality import ROUND_TRIALS, short_run_warning

pytestmark = pytest.mark.slow


def test_every_bad_run_is_warned_and_no_good_lora_run() -> None:
    from trials import is_good, measured

    runs = list(measured())
    bad = {extent for extent, percent in runs if not is_good(extent, percent)}
    good = {extent for extent, _ in runs} - bad
    assert bad and [extent for extent in bad if not short_run_warning(extent)] == []
    warned = [extent for extent in good if short_run_warning(extent)]
    assert not any(extent.is_lora for extent in warned) and any(extent.is_lora for extent in good)
    assert len(warned) < len(good) / 3, "`python studies/trials.py` shows the false alarms"


def test_figures_for_other_rounds_are_those_of_the_stored_runs() -> None:
    from trials import round_trials

    assert round_trials() == ROUND_TRIALS
