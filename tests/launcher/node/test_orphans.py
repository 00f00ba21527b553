"""A supervisor that replaces a killed one must not start a second command beside the first."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from atoll.launcher.node import orphans


def start(seconds: float, home: Path) -> subprocess.Popen[bytes]:
    """Wait until it runs. Right after `Popen`, the system may still show it without variables."""
    words = [sys.executable, "-I", "-c", f"import time; print(flush=True); time.sleep({seconds})"]
    env = {**os.environ, orphans.PART_HOME: str(home)}
    process = subprocess.Popen(words, env=env, stdout=subprocess.PIPE)
    assert process.stdout is not None and process.stdout.readline()
    return process


def test_old_command_is_awaited_then_killed_and_other_parts_are_left_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(orphans.PART_HOME, "")
    with start(0.1, tmp_path) as leaving:
        orphans.take_over(tmp_path, leave_s=60)
        assert leaving.poll() == 0
    with start(60, tmp_path) as hanging, start(60, tmp_path / "other") as other:
        orphans.take_over(tmp_path, leave_s=0)
        assert hanging.wait() == -signal.SIGKILL and other.poll() is None
        other.kill()
    assert os.environ[orphans.PART_HOME] == str(tmp_path)
