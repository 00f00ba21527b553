"""What a command line means for a run, by what its places answer."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.common.protocol.addresses import Address
from atoll.core.settings import SettingsError
from atoll.launcher import syncer_place
from atoll.launcher.config.launch_record import PartAt
from atoll.launcher.config.sites import sites_in
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.ssh import Ssh
from atoll.launcher.node.part import PartState
from atoll.launcher.placement import PlaceSurvey
from atoll.launcher.places import Places
from atoll.launcher.site_names import names_for
from atoll.launcher.syncer_place import place_syncer
from launcher.records import record_up, typed

A, B, C = "ssh://gate:1", "ssh://gate:2", "ssh://gate:3"


class World:
    """A run with the syncer and `gate` at A, and `gate-2` at B. C is a new machine."""

    def __init__(self, root: Path) -> None:
        self.folder = typed(root, C)
        self.folder.create_keys("reef", [Address("127.0.0.1", 1)], has_tls=False)
        record_up(self.folder, {"syncer": A, "gate": A, "gate-2": B})
        self.folder.update(has_run=True)
        running = PartState("running", f"{self.folder.run_id}-0")
        self.machines = {A: {"syncer": running, "gate": running}, B: {"gate-2": running}, C: {}}

    def states(self, on: str) -> dict[str, PartState]:
        if on not in self.machines:
            raise EngineError("no route")
        return self.machines[on]

    def survey(self) -> PlaceSurvey:
        return PlaceSurvey(Places("reef", self.folder), self.folder)

    def up(self, *places: str, at: str = "", syncer: str = "") -> tuple[list[str], str, bool]:
        """The sites' names, the syncer's place, and whether the log is lost."""
        survey = self.survey()
        names = names_for(survey, [(on, "") for on in places])
        sites = [{"name": name, "on": on} for name, on in zip(names, places, strict=True)]
        tables = {"launch": {"command": "train", "at": at}, "syncer": {"on": syncer}}
        file = sites_in({"site": sites, **tables}, "reef")
        survey.poll_named_and_earlier(file)
        on, why_lost, _ = place_syncer(survey, file)
        survey.save_parts([PartAt("syncer", on), *map(PartAt, names, places)])
        return names, on, bool(why_lost)


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    made = World(tmp_path)
    monkeypatch.setattr(Ssh, "states", lambda engine: made.states(engine.on))
    monkeypatch.setattr(Ssh, "read_syncer", lambda _: made.folder)  # it has the run's ID
    monkeypatch.setattr(Ssh, "is_reached_by", lambda *_: True)
    monkeypatch.setattr(syncer_place, "has_lost_log", lambda _, has_part: not has_part)
    return made


def test_place_keeps_its_name_when_others_come_and_go(world: World) -> None:
    assert world.up(B) == (["gate-2"], A, False), "the syncer stays with its log"
    assert world.up(C, B)[0] == ["gate-3", "gate-2"]
    assert world.up(B, A, C)[0] == ["gate-2", "gate", "gate-3"]
    assert not world.survey().unremoved()


@pytest.mark.parametrize("at", ["", "s3://runs"])
def test_syncer_only_leaves_a_silent_machine_that_is_left_off(world: World, at: str) -> None:
    del world.machines[A]
    assert world.up(A, B, at=at)[1:] == (A, False)
    assert world.up(B, C, at=at)[1:] == (B, not at)
    assert {part.name for part in world.survey().unremoved()} == {"syncer", "gate"}


def test_syncer_leaves_a_machine_that_answers_only_with_a_store(world: World) -> None:
    with pytest.raises(SettingsError, match="the syncer can't move"):
        world.up(A, B, syncer=C)
    assert world.up(B, at="s3://runs")[1:] == (B, False)


@pytest.mark.parametrize("has_both_addresses", [False, True])
def test_machine_is_recognised_at_a_new_address(world: World, has_both_addresses: bool) -> None:
    world.machines[C] = world.machines[A] if has_both_addresses else world.machines.pop(A)
    assert world.up(B, C) == (["gate-2", "gate"], C, False)
    assert bool(world.survey().unremoved()) == has_both_addresses


def test_machine_that_only_shares_a_home_folder_is_another(world: World) -> None:
    stopped = {name: state._replace(phase="stopped") for name, state in world.machines[A].items()}
    world.machines[C] = stopped
    assert world.up(B, C) == (["gate-2", "gate-3"], A, False)
