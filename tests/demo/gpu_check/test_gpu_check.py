"""`atoll gpu-check` reports what happened: on the CPU, on software GPUs, and in its notebook."""

from __future__ import annotations

import os
import re
import signal
import site
import subprocess
import sys
import venv
from dataclasses import replace
from importlib import metadata
from pathlib import Path

import psutil
import pytest

import soft_gpu
import warm
from atoll.cli import gpu_check, main
from atoll.demo.gpu_check import checks
from atoll.demo.gpu_check.checks import Probe, Results, TrainingResult
from lab import wait_until

ROOT = Path(__file__).resolve().parents[3]
CHECK = [sys.executable, "-m", "atoll", "gpu-check"]
TWO_GPUS = Probe("cuda", ["T4", "T4"], "CUDA 13.0", loss=4.0, start_s=10, step_s=0.1)


@pytest.mark.parametrize(
    ("gpus", "says"),
    [(["T4", "T4"], "1.60 times"), (["T4"], "share one GPU"), ([], "share the CPU")],
)
def test_speed_up_needs_two_gpus(
    gpus: list[str], says: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpu_check, "PACKAGES", ("torch",))
    probe = replace(TWO_GPUS, gpus=gpus)
    results = Results(
        "gpt", probe, 750, alone=TrainingResult(3.0, 80), pair=TrainingResult(3.0, 50)
    )
    (line,) = [line for line in gpu_check.report_lines(results) if "speed-up" in line]
    assert says in line


def test_missing_extra_is_named(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(checks, "find_spec", lambda name: None if name == "peft" else name)
    assert main(["gpu-check"]) == 2
    assert "needs peft: install the `hf` extra" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.extended
def test_crash_is_reported_with_its_traceback(tmp_path: Path) -> None:
    done = subprocess.run(
        [*CHECK, "--model", tmp_path], capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    assert all(part in done.stdout for part in ("FAILED", "Traceback", "| versions | torch"))


def assert_has_passed(report: str) -> None:
    print(report)
    assert "GPU check: passed" in report and "| killed site | trained again" in report
    assert int(re.findall(r"\| gain kept \| (\d+)%", report)[0]) >= 90


@pytest.mark.heavy
@pytest.mark.timeout(2400)
def test_check_passes_on_two_software_gpus(tmp_path: Path) -> None:
    if obstacle := soft_gpu.obstacle():
        pytest.skip(obstacle)
    (tmp_path / "sitecustomize.py").write_text("import probe, without_gpu")
    paths = [tmp_path, ROOT / "tests/trainers/inside", ROOT / "tests"]
    variables = warm.cold() | soft_gpu.environment(2) | {"PYTHONPATH": ":".join(map(str, paths))}
    done = subprocess.run(CHECK, env=variables, stdout=subprocess.PIPE, text=True, check=False)
    assert_has_passed(done.stdout)
    assert (
        re.search(r"\| speed-up \| [\d.]+ times", done.stdout)
        and "| two processes |" in done.stdout
    )


@pytest.mark.heavy
@pytest.mark.timeout(900)
def test_ctrl_c_leaves_nothing_behind(tmp_path: Path) -> None:
    variables = warm.cold() | {"TMPDIR": str(tmp_path)}
    with subprocess.Popen(CHECK, env=variables, start_new_session=True) as process:
        wait_until(lambda: any(tmp_path.glob("*/here.steps")), "the sites' first step")
        children = psutil.Process(process.pid).children(recursive=True)
        os.killpg(process.pid, signal.SIGINT)
    assert process.returncode == 130
    assert not psutil.wait_procs(children, 30)[1] and not [*tmp_path.glob("atoll-gpu-check-*")]


@pytest.mark.heavy
@pytest.mark.timeout(2400)
def test_notebook_installs_atoll_beside_torch_and_passes_on_the_cpu(tmp_path: Path) -> None:
    """The notebook's environment sees our packages, as Kaggle's has torch and transformers."""
    venv.create(tmp_path / "env", with_pip=True, symlinks=True)
    (packages,) = tmp_path.glob("env/lib/*/site-packages")
    (packages / "under.pth").write_text(site.getsitepackages()[0])
    subprocess.run(["git", "clone", "--quiet", ROOT, tmp_path / "clone"], check=True)
    text = (ROOT / "examples/gpu_check.ipynb").read_text()
    (tmp_path / "check.ipynb").write_text(text.replace(r"ATOLL = \"\"", r"ATOLL = \"clone\""))
    command: list[str | Path] = [tmp_path / "env/bin/python", "-m", "IPython", "check.ipynb"]
    variables = warm.cold() | {"CUDA_VISIBLE_DEVICES": "", "PYTHONPATH": ""}
    report = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)
    assert_has_passed(report)
    assert "share the CPU" in report and f"torch {metadata.version('torch')}," in report
    assert (packages / "atoll").is_dir() and not (packages / "torch").exists()
