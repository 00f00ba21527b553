"""`atoll learner`: its options, and errors before it joins."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import warm
from atoll import cli
from atoll.demo.trainer import loop
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.template import run_file_text
from atoll.learner.errors import JoinError
from atoll.learner.site_options import SiteOptions
from cli.served import atoll, served


def options_of(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *more: str) -> SiteOptions:
    """The options with which the command calls `join`, which then fails."""
    seen: list[SiteOptions] = []

    def join(*_: object, options: SiteOptions, **__: Any) -> None:
        seen.append(options)
        raise JoinError("as far as this goes")

    monkeypatch.setattr(loop, "join", join)
    assert (
        cli.main(
            ["learner", "--invite", str(tmp_path / "run.invite"), "data.max_megabytes=0.5", *more]
        )
        == 2
    )
    return seen[0]


def test_command_and_python_leave_before_kubernetes_kills(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert options_of(tmp_path, monkeypatch).leave_s == SiteOptions().leave_s < 30


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ("device=cuda:77", "can't train on 'cuda:77' here"),
        ("data.max_megabytes=0.001", "one window needs 129: raise data.max_megabytes"),
        ("batch-size=3", "did you mean 'batch_size'"),
        ("tiny", "write settings as KEY=VALUE"),
        ("model=tiny model.dim=3", "write settings as KEY=VALUE"),
    ],
)
def test_setting_that_cannot_work_here_is_one_line_with_the_fix(
    settings: str, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.main(["learner", "--invite", "run.invite", *settings.split()]) == 2
    line = capsys.readouterr().err
    assert said in line and line.count("\n") == 1


@pytest.mark.slow
def test_settings_on_the_command_line_decide_what_is_trained(tmp_path: Path) -> None:
    run_file, metrics = tmp_path / "reef.toml", tmp_path / "metrics.jsonl"
    run_file.write_text(run_file_text("reef", free_port(), "127.0.0.1", 1, 9000))
    with served(run_file, tmp_path / "reef"):
        settings = "batch_size=4", "data.max_megabytes=0.5"
        done = atoll("learner", "--invite", tmp_path / "reef", *settings, "--metrics", metrics)
    assert done.returncode == 0 and "(0.50 MB, sha256" in done.stderr, done.stderr
    assert '"step": 1, "tokens": 512,' in metrics.read_text(), "four windows of 128 tokens"


@pytest.mark.slow
def test_learner_keeps_training_without_room_for_metrics(tmp_path: Path) -> None:
    run_file = tmp_path / "reef.toml"
    run_file.write_text(run_file_text("reef", free_port(), "127.0.0.1", 1, 9000))
    with served(run_file, tmp_path / "reef"):
        options = "data.max_megabytes=0.5", "--metrics", "/dev/full"
        done = atoll("learner", "--invite", tmp_path / "reef", *options)
    assert done.returncode == 0, done.stderr


@pytest.mark.heavy
def test_learner_works_with_an_invite_on_a_read_only_mount(tmp_path: Path) -> None:
    """Kubernetes mounts a Secret like this, with mode 0644."""
    if not shutil.which("unshare") or subprocess.call(["unshare", "-rm", "true"]):
        pytest.skip("needs mount namespaces")
    run_file, secret = tmp_path / "reef.toml", tmp_path / "secret"
    run_file.write_text(run_file_text("reef", free_port(), "127.0.0.1", 1, 30_000))
    secret.mkdir()
    script = (
        "mount -t tmpfs none secret && install -m644 reef/run.invite secret && "
        f"mount -o remount,ro secret && {sys.executable} -m atoll learner --name a "
        "--invite secret/run.invite"
    )
    with served(run_file, tmp_path / "reef"):
        command = ["unshare", "-rm", "sh", "-c", script]
        done = subprocess.run(
            command, cwd=tmp_path, env=warm.cold(), capture_output=True, text=True, check=False
        )
    assert done.returncode == 0, done.stderr
