"""`atoll down --only-stop`, and the output for a finished run."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from atoll.cli.quantities import short_count, short_duration
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import invite_to, write_invite
from atoll.common.protocol.private import write_private
from atoll.launcher.config.run_folder import RunFolder
from cli.served import command
from syncer.client import RUN, SECRET, Merger, begun, serving, settings_of


def test_stopped_run_is_finished_in_its_folder_too(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = RunFolder(tmp_path / "reef")
    with serving(folder.state, settings_of(), new=True) as service:
        invite = invite_to(RUN, (Address("127.0.0.1", service.address.port),), "", SECRET)
        write_invite(folder.invite, invite)
        (folder.root / "keys").mkdir()
        write_private(folder.secret, SECRET.reveal().encode())
        assert command("down", "--only-stop", folder.root) == 2
        assert "no site has joined yet" in capsys.readouterr().err
        client = begun(service.address.port)
        Merger(client).round()
        client.stop_loop()
        assert command("down", "--only-stop", folder.root) == 0
        assert "stopped by the operator" in capsys.readouterr().out
        assert command("watch", "--once", folder.invite) == 0
        assert "on the syncer's machine: atoll export RUN_FOLDER" in capsys.readouterr().out
        client.leave()
    for words in (("down", "--only-stop"), ("watch",)):
        assert command(*words, folder.root) == 0
        said = capsys.readouterr().out
        assert f"run '{RUN}' incomplete: " in said and " of 1.0 B tokens merged (" in said
        assert f"next: atoll export {folder.root} --out model" in said
        assert "refused" not in said
    assert command("down", "--only-stop", folder.invite) == 1
    assert "can't end the run, because the syncer" in capsys.readouterr().err


def test_only_the_owner_may_delete_a_run(tmp_path: Path) -> None:
    assert command("init", tmp_path / "reef", "--at", tmp_path / "shared") == 0
    (tmp_path / "site").mkdir()
    shutil.copy(tmp_path / "reef/run.invite", tmp_path / "site")
    for run in ("site", "site/run.invite"):
        assert command("down", tmp_path / run, "--discard") == 2
    assert (tmp_path / "shared/reef/run.invite").exists()


def test_counts_and_times_are_short() -> None:
    counts = [960, 1588, 281_600, 999_600, 5_003_000, 12e9]
    assert [short_count(int(each)) for each in counts] == [
        "960",
        "1,588",
        "282 k",
        "1.0 M",
        "5.0 M",
        "12.0 B",
    ]
    times = [0.4, 99.0, 100.0, 3599.0, 12_000.0, 90_000.0, 187_000.0]
    said = ["0 s", "99 s", "2 min", "1 h 0 min", "3 h 20 min", "1 day 1 h", "2 days 4 h"]
    assert [short_duration(each) for each in times] == said
