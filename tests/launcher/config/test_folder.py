"""The run folder: new and resumed runs, other versions, and full disks."""

from __future__ import annotations

import json
import shutil
import socket
from pathlib import Path

import pytest

from atoll.cli import main
from atoll.common.store.log.reader import blobs_of
from atoll.common.store.log.writer import begin_run
from atoll.core.settings import SettingsError
from atoll.launcher.config.ports import LOOPBACK, free_port
from atoll.launcher.config.resume import resume_run
from atoll.launcher.config.run_file import parse, read_run_file, to_plain
from atoll.launcher.config.run_folder import RunFolder
from atoll.syncer.settings import SyncerSettings
from cli.served import begun
from full_disk import no_room
from syncer.real_run import RUN

FULL = Path("/dev/full")


@pytest.fixture
def prepared(tmp_path: Path) -> tuple[RunFolder, SyncerSettings]:
    file = tmp_path / "small.toml"
    text = RUN.format(budget=10**9, port=0, standby=0, max_away_s=20.0, num_items=999)
    file.write_text(text.replace('standby = "127.0.0.1:0"', ""))
    folder = RunFolder(tmp_path / "run")
    run_file = begun(folder, read_run_file(file))
    return folder, run_file


def test_resumed_run_takes_new_service_settings_but_keeps_its_address(
    prepared: tuple[RunFolder, SyncerSettings],
) -> None:
    folder, run_file = prepared
    again = resume_run(folder, run_file.with_table("service", keep_snapshots=5, port=1))
    assert again == run_file.with_table("service", keep_snapshots=5)
    assert read_run_file(folder.resolved) == again


def test_resumed_run_takes_a_new_share_for_guests(
    prepared: tuple[RunFolder, SyncerSettings],
) -> None:
    folder, run_file = prepared
    again = resume_run(folder, run_file.with_table("protocol", guest_share=0.5))
    assert again.protocol.guest_share == 0.5


def test_run_is_new_until_a_syncer_has_started_it(
    prepared: tuple[RunFolder, SyncerSettings],
) -> None:
    folder, run_file = prepared
    assert resume_run(folder, run_file) == run_file and folder.is_new, (
        "whoever prepared it was killed"
    )
    begin_run(blobs_of(folder.state, run_file.name), run_file.name, {})
    assert resume_run(folder, run_file) == run_file and not folder.is_new
    (folder.tapes / "syncer.tape").touch()
    shutil.rmtree(folder.state / run_file.name)
    assert resume_run(folder, run_file) == run_file and not folder.is_new, "its state is lost"


def test_shares_can_be_set_later(prepared: tuple[RunFolder, SyncerSettings]) -> None:
    folder, run_file = prepared
    plain = to_plain(run_file)
    own = {"dataset_items": 0, "lease_items": 0}
    folder.save_settings(parse(plain := {**plain, "run": plain["run"] | own}))
    changed = parse({**plain, "run": plain["run"] | {"data": "non-iid", "shares": {"site-a": 3}}})
    assert resume_run(folder, changed) == changed == read_run_file(folder.resolved)


def test_budget_can_only_be_raised_even_after_the_end(
    prepared: tuple[RunFolder, SyncerSettings],
) -> None:
    folder, run_file = prepared

    def with_budget(tokens: int) -> SyncerSettings:
        plain = to_plain(run_file)
        return parse({**plain, "run": {**plain["run"], "budget_tokens": tokens}})

    longer = with_budget(3 * 10**9)
    assert resume_run(folder, longer) == longer == read_run_file(folder.resolved)
    with pytest.raises(SettingsError, match="budget_tokens: 3,000,000,000 in the run"):
        resume_run(folder, run_file)
    folder.report.write_text("{}")
    resume_run(folder, longer)
    assert folder.report.exists()
    resume_run(folder, with_budget(4 * 10**9))
    assert not folder.report.exists(), "it was of the end before"


def test_a_merge_can_need_fewer_learners_later(prepared: tuple[RunFolder, SyncerSettings]) -> None:
    """Otherwise a run with K = "all" would be stuck once a site is gone for good."""
    folder, run_file = prepared
    plain = to_plain(run_file)
    changed = parse({**plain, "protocol": {**plain["protocol"], "K": 2}})
    assert resume_run(folder, changed) == changed == read_run_file(folder.resolved) != run_file


def test_all_commands_refuse_a_folder_of_another_version(
    prepared: tuple[RunFolder, SyncerSettings], capsys: pytest.CaptureFixture[str]
) -> None:
    """This is checked before the settings are read, because these may have other names."""
    folder, _ = prepared
    own, root = folder.root.parent / "small.toml", folder.root
    folder.resolved.write_text(folder.resolved.read_text().replace("keep_snapshots", "threads"))
    plain = json.loads(folder.invite.read_text())
    folder.invite.write_text(json.dumps({**plain, "format": 1, "shards": 2}))
    sites = own.with_name("sites.toml")
    sites.write_text('[[site]]\nname = "a"\non = "here"\ncommand = "true"')
    for command in (
        ["up", sites, "--dir", root],
        ["syncer", own, "--dir", root],
        ["learner", "--invite", folder.invite],
        ["watch", root],
        ["export", root, "--list"],
        ["export", root, "--out", root.parent / "out"],
    ):
        assert main([str(each) for each in command]) == 2
        said = " ".join(capsys.readouterr().err.split())
        assert "another version of Atoll (format 1; this version uses" in said
        assert "start a new run in another folder" in said


def test_settings_stay_unchanged_if_the_disk_is_full(
    prepared: tuple[RunFolder, SyncerSettings],
) -> None:
    folder, run_file = prepared
    changed = run_file.with_table("service", keep_snapshots=3)
    with pytest.raises(OSError, match="too large"), no_room():
        resume_run(folder, changed)
    assert read_run_file(folder.resolved) == run_file
    assert resume_run(folder, changed) == changed
    assert read_run_file(folder.resolved) == changed


def test_longer_run_skips_the_same_steps_of_an_earlier_one(tmp_path: Path) -> None:
    folder, short = RunFolder(tmp_path), parse({"run": {"run": "reef", "budget_steps": 1000}})
    folder.save_settings(short.with_table("run", done_before=0.6))
    assert resume_run(folder, short).run.done_before == 0.6
    assert resume_run(folder, short.with_table("run", budget_steps=2000)).run.done_before == 0.3


def test_two_runs_that_draw_the_same_port_get_different_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ports = []
    for _ in range(2):
        draws = iter(range(100))
        monkeypatch.setattr("secrets.randbelow", lambda _, draws=draws: next(draws))
        ports.append(free_port())
    assert ports[0] != ports[1]
    assert free_port(ports[0]) == ports[0]
    assert free_port(11_434) != 11_434
    socket.create_server((LOOPBACK, ports[0])).close()
