"""SIGTERM before a spot machine is taken away, with real learners and a real syncer."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from atoll.common.observe.tape.read import read_tapes
from atoll.core.effects import Merge
from syncer.real_run import RealRun

LEAVE_S = 60.0
"""Sending the remaining work takes a second or two, but the machine may be busy."""
SHORT_S = 10.0


@pytest.fixture
def real_run(tmp_path: Path) -> Iterator[RealRun]:
    made = RealRun(tmp_path, max_away_s=600.0)
    made.syncer()
    made.wait("the syncer", lambda: made.events("syncer"))
    yield made
    made.close()


def merged_up_to(real_run: RealRun, learner: str) -> dict[int, int]:
    """For each fragment, the last token of this learner in a merge."""
    found: dict[int, int] = {}
    for tape in read_tapes(real_run.folder.tapes).tapes:
        for entry in tape.entries():
            for effect in entry.effects:
                for part in effect.terms if isinstance(effect, Merge) else ():
                    if part.learner == learner:
                        end = max(found.get(effect.fragment, 0), part.pseudo_gradient.end_token)
                        found[effect.fragment] = end
    return found


def trained(real_run: RealRun, learner: str) -> int:
    lines = real_run.folder.metrics(learner).read_text().splitlines()
    return int(json.loads(lines[-1])["tokens"])


@pytest.mark.slow
def test_learner_sends_its_last_work_and_lease_after_sigterm(real_run: RealRun) -> None:
    real_run.learner("ann", "--leave-s", str(LEAVE_S))
    real_run.learner("bob")
    real_run.wait("both", lambda: len(real_run.lives()) == 2)
    real_run.merging()
    asked_s = time.monotonic()
    real_run.signal("ann", signal.SIGTERM)
    assert real_run.end_of("ann") == 0
    assert time.monotonic() - asked_s < LEAVE_S
    assert "this site has left: it received SIGTERM; " in real_run.said("ann")
    real_run.merging()
    real_run.wait(
        "the return of the lease that it has begun", lambda: real_run.status()["repeated_items"]
    )
    dropped = real_run.status()["tally"]["dropped"]
    assert "left" not in dropped
    for name in ("bob", "syncer"):
        real_run.signal(name, signal.SIGTERM)
        assert real_run.end_of(name) == 0
    real_run.verified()
    merged, last = merged_up_to(real_run, "ann"), trained(real_run, "ann")
    assert merged == dict.fromkeys(range(4), last), "the last step's work, in every fragment"


@pytest.mark.slow
def test_learner_without_a_syncer_exits_in_time_after_sigterm(
    real_run: RealRun,
) -> None:
    real_run.learner("ann", "--leave-s", str(SHORT_S))
    real_run.learner("bob", "--leave-s", "600")
    real_run.wait("both", lambda: len(real_run.lives()) == 2)
    real_run.merging()
    real_run.kill("syncer")
    for name in ("ann", "bob"):
        real_run.signal(name, signal.SIGTERM)
    real_run.wait("the notice", lambda: "bob is leaving" in real_run.said("bob"))
    real_run.signal("bob", signal.SIGTERM)
    assert real_run.end_of("bob") == -signal.SIGTERM, "and not when its time is over"
    assert real_run.end_of("ann") == 0
    assert "can't send its remaining work" in real_run.said("ann")
