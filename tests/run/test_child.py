"""When a process is restarted, and when it is given up."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from atoll.run import child as module
from atoll.run.child import Child

LIMIT_S = 20.0


def one_life(child: Child) -> float:
    """Start a process and wait for its end. Returns the pause before the next start."""
    child.start()
    end_s = time.monotonic() + LIMIT_S
    while child.died() is None:
        assert time.monotonic() < end_s
        time.sleep(0.005)
    return child.again_at_s - time.monotonic()


def shell(tmp_path: Path, script: str) -> Child:
    return Child("reef", ["/bin/sh", "-c", script], tmp_path / "reef.log")


def test_restart_pauses_grow_until_a_process_runs_long_enough(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    child = shell(tmp_path, "exit 1")
    pauses = [one_life(child) for _ in range(4)]
    for pause_s, expected_s in zip(pauses, (0.5, 1.0, 2.0, 4.0), strict=True):
        assert pause_s == pytest.approx(expected_s, abs=0.4)
    monkeypatch.setattr(module, "HEALTHY_S", 0.0)
    assert one_life(child) <= 0.0, "killed after a good life, it is back at once"
    monkeypatch.setattr(module, "HEALTHY_S", 10.0)
    assert one_life(child) == pytest.approx(0.5, abs=0.4)


def test_user_error_is_not_retried_and_names_the_fix(tmp_path: Path) -> None:
    script = "echo noise; echo 'atoll: the model does not fit' >&2; echo '  fix: set P' >&2; exit 2"
    child = shell(tmp_path, script)
    one_life(child)
    said = child.why_give_up(20)
    assert said.startswith("reef can't run: the model does not fit   fix: set P (see ")
    child.starts = 2
    assert child.why_give_up(20) == "", "it has run before: this may pass"


def test_process_that_always_fails_is_given_up_after_three_starts(tmp_path: Path) -> None:
    child = shell(tmp_path, "echo out of memory >&2; exit 1")
    for _ in range(2):
        one_life(child)
        assert child.why_give_up(20) == ""
    one_life(child)
    assert "failed 3 times within 10 s of starting: out of memory" in child.why_give_up(20)


def test_killed_process_is_restarted_until_it_happens_too_often(tmp_path: Path) -> None:
    child = shell(tmp_path, "kill -9 $$")
    for _ in range(4):
        one_life(child)
        assert child.status == -9
        assert child.why_give_up(4) == ""
    one_life(child)
    assert "died 5 times within 10 minutes, but only 4 restarts" in child.why_give_up(4)


def test_old_failures_no_longer_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "HEALTHY_S", 0.0)
    child = shell(tmp_path, "kill -9 $$")
    for _ in range(3):
        one_life(child)
    assert child.why_give_up(2)
    monkeypatch.setattr(module, "WINDOW_S", 0.0)
    one_life(child)
    assert child.why_give_up(2) == ""
