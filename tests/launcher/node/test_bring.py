"""The packages that `up` installs never shadow the trainer's. These tests need a package index."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from atoll.launcher import scripts
from atoll.launcher.node import bring
from atoll.launcher.node.site_program import trainers_path

pytestmark = [pytest.mark.slow, pytest.mark.extended]


def run(*words: object, **variables: str) -> subprocess.CompletedProcess[str]:
    env = os.environ | {"PYTHONPATH": ""} | variables
    return subprocess.run([*map(str, words)], env=env, capture_output=True, text=True, check=False)


@pytest.fixture
def python(tmp_path: Path) -> Path:
    """An environment that seems to have torch, with two old packages."""
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "env"], check=True)
    python = tmp_path / "env/bin/python"
    assert run(python, "-m", "pip", "install", "rich==13.0.0", "h11==0.14.0").returncode == 0
    pretend_to_have(python, "torch", "2.7")
    return python


def pretend_to_have(python: Path, name: str, version: str) -> None:
    (packages,) = python.parents[1].glob("lib/*/site-packages")
    (folder := packages / f"{name}-{version}.dist-info").mkdir()
    (folder / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")


def bring_to(python: Path, *requirements: str) -> subprocess.CompletedProcess[str]:
    package = python.parents[2] / "atoll-packages/digest/atoll"
    (package / "launcher/node").mkdir(parents=True, exist_ok=True)
    (package / "__main__.py").write_text("import importlib.metadata as m; print(m.version('rich'))")
    return run(
        python, shutil.copy(bring.__file__, package / "launcher/node"), "trainer", *requirements
    )


def exported_by(done: subprocess.CompletedProcess[str]) -> dict[str, str]:
    assert done.returncode == 0, done.stderr
    return dict(word.split("=", 1) for word in shlex.split(done.stdout)[1:])


def test_only_atolls_own_processes_see_the_newer_package(python: Path) -> None:
    variables = exported_by(bring_to(python, "rich>=13.8", "msgspec>=0.19"))
    assert run("sh", "-c", scripts.program("atoll.sh"), **variables).stdout.strip() != "13.0.0"
    of_supervisor = f"{variables['ATOLL_OWN_PACKAGES']}:{variables['PYTHONPATH']}"
    path = os.pathsep.join(trainers_path(variables | {"PYTHONPATH": of_supervisor}))
    code = "import importlib.metadata as m, msgspec; print(m.version('rich'))"
    assert run(python, "-c", code, PYTHONPATH=path).stdout.strip() == "13.0.0"


def test_conflict_in_the_trainers_process_is_refused_with_a_fix_that_works(python: Path) -> None:
    refused = bring_to(python, "h11>=0.16")
    assert refused.returncode and "has h11 0.14.0" in refused.stderr
    assert run(*shlex.split(refused.stderr.rpartition("there: ")[2])).returncode == 0
    assert bring_to(python, "h11>=0.16").returncode == 0


def test_trainer_with_too_new_a_numpy_goes_without_numba(python: Path) -> None:
    pretend_to_have(python, "numpy", "99.0")
    variables = exported_by(bring_to(python, "numba>=0.59", "numpy>=1.26"))
    in_syncer = run(python, "-c", "import numba", PYTHONPATH=variables["ATOLL_OWN_PACKAGES"])
    in_trainer = run(python, "-c", "import numba", PYTHONPATH=variables["PYTHONPATH"])
    assert in_syncer.returncode == 0 and "No module named 'numba'" in in_trainer.stderr
