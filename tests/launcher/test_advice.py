"""The advice that `atoll up` shows is for `atoll up`."""

from __future__ import annotations

import re

import pytest

from atoll.core.troubles import MISSING, sentence
from atoll.core.workload.joining import NO_LENGTH
from atoll.core.workload.length import OTHER_DATA
from atoll.launcher.advice import under_up
from atoll.launcher.node.site_program import OVER_ALREADY
from atoll.learner.run_terms import CHECK_SYNCER
from atoll.learner.unedited.last_lines import CUT_OFF, NOT_MERGED
from atoll.syncer.revocations import ANOTHER


@pytest.mark.parametrize(
    "text",
    [
        sentence(MISSING, ["box-2"]),
        NO_LENGTH.sentence,
        OTHER_DATA,
        CHECK_SYNCER,
        OVER_ALREADY,
        CUT_OFF,
        NOT_MERGED,
        ANOTHER,
    ],
)
def test_no_command_for_runs_by_hand_is_named(text: str) -> None:
    assert under_up(text) != text
    assert {*re.findall(r"atoll (\w+)", under_up(text))} <= {"up", "down"}
