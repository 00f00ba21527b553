"""A standby on the same disk takes over if the syncer dies, freezes or stops."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from syncer.real_run import RealRun


@pytest.fixture
def real_run(tmp_path: Path) -> Iterator[RealRun]:
    made = RealRun(tmp_path, max_away_s=600.0)
    yield made
    made.close()


def under_way(real_run: RealRun, *learners: str) -> None:
    """Start a syncer, a standby and learners, and wait for merges."""
    real_run.syncer()
    real_run.wait("the syncer", lambda: real_run.events("syncer"))
    real_run.standby()
    for name in learners:
        real_run.learner(name)
    real_run.wait("the standby", lambda: real_run.events("standby"))
    real_run.wait("all sites", lambda: len(real_run.lives()) == len(learners))
    real_run.merging()


def leave(real_run: RealRun, *names: str) -> None:
    for name in names:
        real_run.signal(name, signal.SIGTERM)
    for name in names:
        assert real_run.end_of(name) == 0, real_run.logs()


@pytest.mark.slow
@pytest.mark.extended
def test_syncer_dies_and_its_standby_continues_in_seconds(real_run: RealRun) -> None:
    under_way(real_run, "ann", "bob")
    assert real_run.events("standby")[0]["event"] == "standby"
    before, lives = real_run.versions(), real_run.lives()
    real_run.kill("syncer")
    real_run.wait("the takeover", lambda: len(real_run.events("standby")) == 3)
    _, takeover, ready = real_run.events("standby")
    assert takeover["event"] == "takeover" and "has been silent" in takeover["why"]
    assert ready["event"] == "ready"
    assert ready["port"] == real_run.invite.addresses[1].port
    real_run.merging()
    assert real_run.status()["epoch"] == 2 and real_run.lives() == lives
    assert all(now > then for now, then in zip(real_run.versions(), before, strict=True))
    leave(real_run, "ann", "bob")
    leave(real_run, "standby")
    real_run.verified()


@pytest.mark.heavy
def test_frozen_syncer_stops_if_a_standby_has_taken_over(real_run: RealRun) -> None:
    under_way(real_run, "ann")
    real_run.signal("syncer", signal.SIGSTOP)
    real_run.wait("the takeover", lambda: len(real_run.events("standby")) == 3)
    real_run.merging()
    real_run.signal("syncer", signal.SIGCONT)
    assert real_run.end_of("syncer") == 3
    assert "another syncer has taken over this run" in real_run.said("syncer")
    real_run.merging()
    leave(real_run, "ann")
    leave(real_run, "standby")
    real_run.verified()


@pytest.mark.heavy
def test_standby_takes_over_at_once_if_the_syncer_stops(
    real_run: RealRun,
) -> None:
    """This also works before the first learner joins."""
    real_run.syncer()
    real_run.wait("the syncer", lambda: real_run.events("syncer"))
    real_run.standby()
    real_run.wait("the standby", lambda: real_run.events("standby"))
    real_run.signal("syncer", signal.SIGTERM)
    assert real_run.end_of("syncer") == 0
    real_run.wait("the takeover", lambda: len(real_run.events("standby")) == 3)
    assert "has stopped" in real_run.events("standby")[1]["why"]
    real_run.syncer()
    real_run.wait("its return to waiting", lambda: len(real_run.events("standby")) == 4)
    again = real_run.events("standby")[3]
    assert again["event"] == "standby"
    assert "another syncer has taken over this run" in real_run.said("standby")
    assert "this syncer is back on standby" in real_run.said("standby")
    assert real_run.status()["epoch"] == 3
    for name in ("standby", "syncer"):
        real_run.signal(name, signal.SIGTERM)
        assert real_run.end_of(name) == 0
