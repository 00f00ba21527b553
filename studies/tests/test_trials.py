"""What a short run is told agrees with the studies."""

from __future__ import annotations

import pytest

from atoll.core.quality import ROUND_TRIALS, TRIALS


@pytest.mark.slow
def test_figures_are_those_of_the_stored_runs() -> None:
    from trials import round_trials, trials

    fix = "paste the output of `python studies/trials.py`"
    assert (trials(), round_trials()) == (TRIALS, ROUND_TRIALS), fix
