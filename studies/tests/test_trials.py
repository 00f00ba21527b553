"""What a short run is told agrees with the studies."""

from __future__ import annotations

import pytest

from atoll.core.quality import TRIALS


@pytest.mark.slow
def test_figures_are_those_of_the_stored_runs() -> None:
    from trials import trials

    assert trials() == TRIALS, "paste the output of `python studies/trials.py`"
