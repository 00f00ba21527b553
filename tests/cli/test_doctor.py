"""The checks of `atoll doctor`."""

from __future__ import annotations

import importlib
import json
import os
import socket
import subprocess
import sys

import pytest
from rich.console import Console

import warm
from atoll.cli import doctor as doctor_module
from atoll.cli import main
from atoll.cli.finding import Finding


def run(*options: str) -> int:
    try:
        return main(["doctor", *options])
    except SystemExit as end:
        return end.code if isinstance(end.code, int) else 1


def test_json_is_one_document_and_agrees_with_the_exit_code(capsys, tmp_path):
    code = run("--json", "--dir", str(tmp_path))
    report = json.loads(capsys.readouterr().out)
    assert report["command"] == "doctor"
    assert report["ok"] is (code == 0)
    assert [each["name"] for each in report["findings"]] == ["torch", "disk", "bbr"]


def test_text_ends_with_a_summary(monkeypatch, capsys):
    monkeypatch.setattr(doctor_module, "examine", lambda _: [Finding("disk", "warn", "1 GB", "ah")])
    assert run() == 0
    assert capsys.readouterr().out.splitlines()[-1] == "Ready."


def test_a_failure_ends_with_exit_code_one(monkeypatch, capsys):
    monkeypatch.setattr(doctor_module, "examine", lambda _: [Finding("torch", "fail", "none")])
    assert run("--json") == 1
    assert json.loads(capsys.readouterr().out)["ok"] is False


def test_missing_torch_fails_with_the_fix(monkeypatch):
    def missing(name: str) -> None:
        raise ModuleNotFoundError(f"No module named '{name}'")

    monkeypatch.setattr(importlib, "import_module", missing)
    found = doctor_module.examine_torch()
    assert found.status == "fail"
    assert "install torch" in found.note


def test_disk_of_a_future_folder_is_checked(tmp_path):
    found = doctor_module.examine_disk(tmp_path / "runs" / "first")
    assert str(tmp_path) in found.value


def test_read_only_disk_is_a_failure(monkeypatch, tmp_path):
    monkeypatch.setattr(os, "access", lambda path, mode: mode != os.W_OK)
    assert doctor_module.examine_disk(tmp_path).status == "fail"


def test_a_kernel_without_bbr_is_a_warning_with_the_fix(monkeypatch):
    monkeypatch.setattr(socket, "TCP_CONGESTION", -1, raising=False)
    found = doctor_module.examine_congestion_control()
    assert found.status == "warn" and "modprobe tcp_bbr" in found.note


def test_finding_with_brackets_is_printed_unchanged(capsys):
    found = Finding("torch", "ok", "none", "pip install '.[hf]'")
    doctor_module.show([found], Console(width=200))
    assert "'.[hf]'" in capsys.readouterr().out


def test_device_that_torch_cannot_use_fails_with_the_reason(capsys):
    assert run("--device", "cuda:99", "--json") == 1
    assert "can't use 'cuda:99'" in json.loads(capsys.readouterr().out)["findings"][-1]["value"]


@pytest.mark.heavy
@pytest.mark.timeout(900)
@pytest.mark.parametrize("how", ["software GPU", "torchrun"])
def test_device_trains_beside_the_cpu_and_is_timed(how, two_gpus):
    torchrun = "-m torch.distributed.run --standalone --nproc-per-node 2"
    start, device = (torchrun, "cpu") if how == "torchrun" else ("-m soft_gpu", "cuda:1")
    doctor = f"{start} -m atoll doctor --device {device} --params 1e8 --json"
    command, environment = [sys.executable, *doctor.split()], warm.cold() | two_gpus
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    found = {each["name"]: each for each in json.loads(done.stdout)["findings"]}
    assert "bit-identical" in found["device"]["note"]
    assert "shortest step" in found["speed"]["value"] and "pinned" in found["memory"]["value"]
