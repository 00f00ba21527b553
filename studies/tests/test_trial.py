"""Trials are done once, stored completely, and continue after an interruption."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from compare import METHODS
from tiny_training import settings
from trial import ResultFile, Trial, Workbench

pytestmark = pytest.mark.heavy


def trials() -> list[Trial]:
    return [Trial("data-parallel", settings(2)), Trial("decoupled", settings(2))]


def test_finished_trial_is_not_repeated(tmp_path: Path) -> None:
    stored = ResultFile(tmp_path / "results.jsonl")
    first = list(Workbench(stored).do(trials()[:1]))
    both = list(Workbench(stored).do(trials()))
    assert [done.fresh for done in first] == [True]
    assert [done.fresh for done in both] == [False, True]
    assert both[0].result == first[0].result
    assert not list(tmp_path.glob("*.claim"))


def test_interrupted_trial_leaves_nothing_and_is_repeated(tmp_path: Path) -> None:
    class Stop(Exception):
        pass

    def stop(*_: object) -> None:
        raise Stop

    stored = ResultFile(tmp_path / "results.jsonl")
    with pytest.raises(Stop):
        list(Workbench(stored, stop).do(trials()[:1]))
    assert list(tmp_path.iterdir()) == []
    assert [done.fresh for done in Workbench(stored).do(trials()[:1])] == [True]


def test_a_result_reads_back_with_its_settings(tmp_path: Path) -> None:
    stored, (trial, _) = ResultFile(tmp_path / "results.jsonl"), trials()
    (done,) = Workbench(stored).do([trial])
    kept = stored.find(trial)
    assert kept is not None
    assert kept.result == done.result
    assert kept.settings == trial.plain()
    json.loads(stored.path.read_text(), parse_constant=pytest.fail)


def test_trial_claimed_by_another_process_is_skipped(tmp_path: Path) -> None:
    stored, (trial, _) = ResultFile(tmp_path / "results.jsonl"), trials()
    stored.claim(trial)
    claim = next(tmp_path.glob("*.claim"))
    other = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    try:
        claim.write_text(str(other.pid))
        assert list(Workbench(stored).do([trial])) == []
    finally:
        other.communicate(b"\n", timeout=20)
    assert len(list(Workbench(stored).do([trial]))) == 1


def test_the_key_depends_on_every_setting_that_matters() -> None:
    (trial, _) = trials()
    others = [
        trial.with_seed(1),
        replace(trial, method="local-step-1"),
        Trial("data-parallel", settings(2, H=16)),
        Trial("decoupled", settings(2)),
        Trial("decoupled", replace(settings(2), uplink="int4")),
    ]
    assert len({each.key for each in (trial, *others)}) == 6
    assert trial.key == trials()[0].key
    assert trial.key == Trial("data-parallel", settings(2, receipt="keep")).key, "nothing is merged"


def test_a_setting_added_later_leaves_old_keys_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trial.ADDED", {"protocol.look_ahead": 1})
    kept = Trial("decoupled", settings(2)).key
    assert Trial("decoupled", settings(2, look_ahead=1)).key == kept
    assert Trial("decoupled", settings(2, look_ahead=2)).key != kept


def test_every_method_is_a_trial_of_its_own() -> None:
    keys = {trial_of(settings(2)).key for _, trial_of in METHODS.values()}
    assert len(keys) == len(METHODS)


def test_old_claim_with_our_process_id_is_taken_again(tmp_path: Path) -> None:
    stored, (trial, _) = ResultFile(tmp_path / "results.jsonl"), trials()
    assert stored.claim(trial)
    assert next(tmp_path.glob("*.claim")).read_text() == str(os.getpid())
    assert stored.claim(trial)
