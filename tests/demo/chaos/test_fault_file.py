"""Fault files, their mistakes, and random storms."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from atoll.core.settings import SettingsError
from atoll.demo.chaos.fault_file import (
    FaultFile,
    StormSettings,
    TimedFault,
    faults_of,
    parse_fault_file,
    read_fault_file,
)
from atoll.demo.chaos.kinds import KINDS, SYNCER
from atoll.demo.chaos.timeline import HEAL_S, WARM_ROUNDS, with_budget_for_storm
from atoll.demo.file import read_demo_file

STORMS = Path(__file__).resolve().parents[3] / "configs" / "storms"
FILES = sorted(STORMS.glob("*.toml"))
LEARNERS = [f"site-{number}" for number in range(8)]


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.name)
def test_all_fault_files_of_the_project_are_valid(path: Path) -> None:
    file = read_fault_file(path)
    run = read_demo_file(path.parent / file.run)
    names = run.names
    faults = faults_of(file, names)
    assert faults and {fault.who for fault in faults} <= {SYNCER, *names}
    assert run.local.min_step_s > 0, "steps are paced, or the results mean nothing"


def test_budget_lasts_until_the_last_fault_can_heal() -> None:
    run = read_demo_file(STORMS / "micro-3.toml")
    slow = replace(run, local=replace(run.local, min_step_s=3.0))
    longer = with_budget_for_storm(slow, minutes=10.0)
    steps = longer.syncer.run.budget_tokens / run.train.step_tokens
    warm_s = WARM_ROUNDS * run.syncer.protocol.H * 3.0
    assert steps / run.local.learners * 3.0 >= warm_s + 600.0 + HEAL_S


def test_every_kind_of_fault_is_in_a_fault_file() -> None:
    assert {fault.kind for path in FILES for fault in read_fault_file(path).fault} == set(KINDS)


def test_run_file_as_fault_file_means_the_default_storm() -> None:
    assert read_fault_file(STORMS / "micro-3.toml") == FaultFile(
        "micro-3.toml", storm=StormSettings()
    )


@pytest.mark.parametrize(
    ("plain", "fix"),
    [
        ({"run": "a", "fault": [{"at_s": 1, "kind": "kil", "who": "x"}]}, "did you mean 'kill'"),
        ({"run": "a", "storm": {"mix": {"half_opne": 1}}}, "did you mean 'half_open'"),
        ({"run": "a", "storm": {"fault_per_hour": 1}}, "did you mean 'faults_per_hour'"),
        ({"run": "a", "minuts": 1, "storm": {}}, "did you mean 'minutes'"),
        ({"run": "a"}, r"add a \[storm\]"),
        ({"storm": {}}, "name the run file"),
        ({"run": "a", "fault": [{"kind": "kill", "who": "x"}]}, "missing required field `at_s`"),
        ({"run": "a", "fault": [{"at_s": 1, "kind": "kill"}]}, "needs a target"),
        ({"run": "a", "fault": [{"at_s": 1, "kind": "kill_syncer", "who": "x"}]}, "remove who"),
        ({"run": "a", "fault": [{"at_s": 1, "kind": "cut", "who": "x"}]}, "needs for_s"),
        (
            {"run": "a", "fault": [{"at_s": 1, "kind": "kill", "who": "x", "for_s": 2}]},
            "remove for_s",
        ),
        (
            {"run": "a", "minutes": 1, "fault": [{"at_s": 61, "kind": "kill", "who": "x"}]},
            "increase minutes",
        ),
        ({"run": "a", "storm": {"faults_per_hour": 0}}, "> 0.0 - at .*storm.faults_per_hour"),
        ({"run": "a", "storm": {"spares": "site-0"}}, "Expected `array`"),
        ({"run": "a", "minutes": "long", "storm": {}}, "minutes"),
    ],
)
def test_a_mistake_in_a_fault_file_names_its_fix(plain: dict[str, object], fix: str) -> None:
    with pytest.raises(SettingsError, match=fix):
        parse_fault_file(plain)


def storm(seed: int, **settings: object) -> list[TimedFault]:
    file = FaultFile("x", minutes=30, seed=seed, storm=StormSettings(**settings))  # type: ignore[arg-type]
    return faults_of(file, LEARNERS)


def test_seed_determines_the_storm() -> None:
    assert storm(3) == storm(3)
    assert storm(3) != storm(4)


def test_storm_has_the_faults_of_its_rate_and_all_end_in_time() -> None:
    faults = storm(0, faults_per_hour=125)
    assert len(faults) == round(125 / 2)
    assert all(fault.at_s >= 0 and fault.at_s + fault.for_s <= 1800.1 for fault in faults)
    assert [fault.at_s for fault in faults] == sorted(fault.at_s for fault in faults)


def test_storm_only_has_the_chosen_kinds() -> None:
    faults = storm(0, mix={"kill": 3.0, "cut": 1.0, "slow": 0.0})
    kinds = [fault.kind for fault in faults]
    assert set(kinds) == {"kill", "cut"}
    assert kinds.count("kill") > kinds.count("cut")


def test_target_gets_a_rest_after_a_fault() -> None:
    faults = storm(0, faults_per_hour=125, mix={"cut": 1.0}, rest_s=20.0)
    over_s = dict.fromkeys(LEARNERS, 0.0)
    for fault in faults:
        assert fault.at_s >= over_s[fault.who]
        over_s[fault.who] = fault.at_s + fault.for_s + 19.9


def test_spared_learner_is_never_killed_but_has_other_faults() -> None:
    spares = ("site-0", "site-3")
    faults = storm(4, faults_per_hour=600, mix={"kill": 2.0, "reset": 1.0}, spares=spares)
    killed = {fault.who for fault in faults if fault.kind == "kill"}
    assert killed == set(LEARNERS) - set(spares)
    assert {fault.who for fault in faults if fault.kind == "reset"} >= set(spares)


def test_spared_learner_must_exist_and_not_all_can_be_spared() -> None:
    with pytest.raises(SettingsError, match="Name one from site-0 to site-7"):
        storm(0, spares=("site-8",))
    with pytest.raises(SettingsError, match="kill = 0"):
        storm(0, spares=tuple(LEARNERS))
    assert storm(0, spares=tuple(LEARNERS), mix={"cut": 1.0})


def test_storm_can_shorten_its_faults() -> None:
    for fault in storm(5, for_scale=0.5, faults_per_hour=500):
        longest = KINDS[fault.kind].for_s[1] * 0.5
        assert fault.for_s <= longest + 0.1
