"""After a temporary error, a part is started again, but not for ever."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from atoll.common.store import bucket
from atoll.launcher.config.sites import SiteTable
from atoll.launcher.node import part as parts
from atoll.launcher.node import start_files
from atoll.launcher.node.restarts import FailedStart, Restarts
from atoll.launcher.node.start_files import files_to_start
from cli.served import command

TRAINED = FailedStart(worked_s=600, has_progressed=True)


def test_syncer_that_starts_during_an_outage_of_its_bucket_may_work_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert command("init", tmp_path / "reef", "--at", tmp_path / "shared", "--steps", 100) == 0
    invite = tmp_path / "reef/run.invite"
    invite.write_text(json.dumps(json.loads(invite.read_text()) | {"store": "s3://runs/reef"}))
    monkeypatch.setattr(bucket, "RETRY_S", 0.01)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
    for name in ("AWS_REGION", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "any")
    assert command("syncer", tmp_path / "reef") == 1
    assert "the store can't be reached" in capsys.readouterr().err


def failing(first: FailedStart, then: FailedStart, may_move: bool) -> tuple[Restarts, float]:
    """The rule and the time, once a command that fails at once is given up."""
    restarts, now_s = Restarts(may_move), 0.0
    restarts.failed(now_s, first)
    while restarts.exit_code is None and now_s < 86_400:
        now_s += restarts.pause_s
        restarts.failed(now_s, then)
    return restarts, now_s


@pytest.mark.parametrize("may_move", [False, True])
@pytest.mark.parametrize("compiles_s", [0, 90])
def test_command_that_has_never_trained_is_a_mistake(may_move: bool, compiles_s: float) -> None:
    restarts, _ = failing(FailedStart(compiles_s), FailedStart(compiles_s), may_move)
    assert (restarts.exit_code, restarts.num_failures) == (2, 3)


@pytest.mark.parametrize("first", [TRAINED, FailedStart(is_outage=True)])
def test_command_that_may_work_moves_to_another_node_or_gets_an_hour(first: FailedStart) -> None:
    restarts, _ = failing(first, FailedStart(), may_move=True)
    assert (restarts.exit_code, restarts.num_failures) == (1, 10)
    restarts, took_s = failing(first, FailedStart(), may_move=False)
    assert restarts.exit_code == 2 and restarts.pause_s == 60 and 3600 <= took_s < 3660


def test_killed_command_is_started_at_once_but_not_for_ever() -> None:
    restarts, took_s = failing(TRAINED, FailedStart(was_killed=True), may_move=False)
    assert (restarts.exit_code, restarts.pause_s, took_s) == (2, 1, 3600)


def test_a_good_minute_clears_the_record() -> None:
    restarts = Restarts(may_move=False)
    for hour in range(100):
        restarts.failed(3600 * hour, FailedStart(60 if hour % 9 == 0 else 59, has_progressed=True))
        assert restarts.exit_code is None


@pytest.mark.parametrize(
    ("supervisor", "can_move", "code", "num_starts"),
    [("kill -9 $$", "", 2, 2), ("exit 1", "1", 1, 1), ("exit 2", "", 2, 1)],
)
def test_script_only_replaces_a_supervisor_that_has_died(
    supervisor: str,
    can_move: str,
    code: int,
    num_starts: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(start_files, "MAX_DEATHS", 2)
    monkeypatch.setattr(start_files, "RESTART_PAUSE_S", 0)
    monkeypatch.setenv(parts.CAN_MOVE, can_move)
    part = parts.Part("reef", SiteTable(), atoll=("sh", "-c", f"echo started; {supervisor}"))
    for name, content in files_to_start(part, None).items():
        (tmp_path / name).write_bytes(content)
    done = subprocess.run(
        ["bash", tmp_path / parts.SCRIPT], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stdout.count("started")) == (code, num_starts)
