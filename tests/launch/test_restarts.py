"""After a temporary error, a part is started again, but not for ever."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from atoll.launch import part as parts
from atoll.run.sites import SiteTable
from atoll.store import bucket
from cli.served import command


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


def test_part_that_keeps_failing_is_given_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parts, "GIVE_UP_S", 2)
    monkeypatch.setattr(parts, "GIVE_UP_FAILURES", 2)
    part = parts.Part("reef", SiteTable(), atoll=("sh", "-c", "echo started; exit 1"))
    for name, content in part.to_files(None).items():
        (tmp_path / name).write_bytes(content)
    done = subprocess.run(
        ["bash", tmp_path / parts.SCRIPT], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 2 and done.stdout.count("started") == 2
