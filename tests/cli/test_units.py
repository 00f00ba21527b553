"""The systemd units: they have valid commands, and only restart if that can help."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import typer

from atoll.cli import build_app
from atoll.syncer.main import FENCED, MISTAKE

UNITS = sorted((Path(__file__).resolve().parents[2] / "configs" / "systemd").glob("*.service"))
PROGRAM = "/opt/atoll/bin/atoll"


def settings_of(unit: Path) -> dict[str, str]:
    lines = unit.read_text().splitlines()
    return dict(line.split("=", 1) for line in lines if "=" in line and line[0] != "#")


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_systemd_unit_has_a_valid_command_and_restart_rule(
    unit: Path,
) -> None:
    settings = settings_of(unit)
    program, name, *arguments = shlex.split(settings["ExecStart"])
    assert program == PROGRAM
    group = typer.main.get_command(build_app([name]))
    command = group.commands[name]  # type: ignore[attr-defined]
    assert command.make_context(name, arguments).params, "click takes these arguments"
    final = {"syncer": {MISTAKE, FENCED}, "run": {MISTAKE}}[name]
    assert {*map(int, settings["RestartPreventExitStatus"].split())} == final
    assert settings["Restart"] == "on-failure"


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_systemd_accepts_the_unit(unit: Path, tmp_path: Path) -> None:
    here = tmp_path / unit.name
    here.write_text(unit.read_text().replace(PROGRAM, sys.executable))
    done = subprocess.run(
        ["systemd-analyze", "verify", here], capture_output=True, text=True, check=False
    )
    assert not [line for line in done.stderr.splitlines() if unit.name in line], done.stderr
