"""Makes Atoll run in the trainer's Python, without changing that Python's environment.

Users don't have to install Atoll on SSH and Slurm machines. `atoll up` copies its own package into
the folder of each part (the syncer or a site), and `start.sh` runs this file from there:

    atoll-packages/
        DIGEST/atoll/        the package, as it is on the user's machine
        needs-HASH/          the dependencies that this Python lacks, or has in too old a version

This script installs the missing dependencies with pip, and prints the Bash command that puts both
folders on `PYTHONPATH`. The trainer's own torch and NumPy are never replaced, because the trainer's
other packages were built against them.

Any Python may start this file, so it needs nothing but the standard library of Python 3.8.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
from importlib import metadata, util
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NoReturn

OLDEST_PYTHON = (3, 11)
NEVER_REPLACED = ("torch", "numpy")
FRAMEWORKS = ("torch", "jax")
PIP_OPTIONS = ("--no-cache-dir", "--only-binary=:all:", "--no-user", "--no-input", "--retries=1")
HOW_TO_ACTIVATE = "let --setup install your trainer, or activate its environment"


def main(has_trainer: bool, requirements: list[str]) -> None:
    """Install what is missing, and print the `export` command for `start.sh`.

    `requirements` look like `rich>=13.8`. `has_trainer` is False on a machine that only runs the
    syncer, which needs no torch.
    """
    package = Path(__file__).resolve().parents[3]
    if has_trainer and not any(map(_version_of, FRAMEWORKS)):
        _refuse(f"{sys.executable} has no torch: {_how_to_activate()}")
    if sys.version_info < OLDEST_PYTHON:
        found = sys.version.split()[0]
        _refuse(f"{sys.executable} is Python {found}, but Atoll needs 3.11: {_how_to_activate()}")
    folders = [package]
    missing = [each for each in requirements if not _is_met(each)]
    if missing:
        # The folder is reused for as long as this environment stays the same.
        environment = [sys.version, sys.prefix, *missing, *map(_version_of, NEVER_REPLACED)]
        digest = hashlib.sha256(" ".join(environment).encode()).hexdigest()[:12]
        dependencies = package.with_name(f"needs-{digest}")
        if not dependencies.exists():
            _install(missing, requirements, dependencies)
        folders.append(dependencies)
    path = os.pathsep.join(filter(None, [*map(str, folders), os.environ.get("PYTHONPATH")]))
    print(f"\nexport ATOLL_PYTHON={shlex.quote(sys.executable)} PYTHONPATH={shlex.quote(path)}")


def _version_of(name: str) -> str:
    """The installed version of a package; empty if it isn't installed."""
    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError:
        return ""


def _is_met(requirement: str) -> bool:
    name, _, oldest = requirement.partition(">=")
    found = _version_of(name)
    return bool(found) and _numbers_in(found) >= _numbers_in(oldest)


def _numbers_in(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def _install(missing: list[str], requirements: list[str], folder: Path) -> None:
    """Install the missing packages and their dependencies into `folder`.

    pip works in a temporary folder that is renamed at the end, so `folder` is never incomplete.
    """
    pinned = {name: _version_of(name) for name in NEVER_REPLACED if _version_of(name)}
    for requirement in missing:
        name = requirement.partition(">=")[0]
        if name in pinned:
            _refuse(f"{sys.executable} has {name} {pinned[name]}, but Atoll needs {requirement}")
    print(f"atoll: installing {', '.join(missing)} into {folder}", file=sys.stderr)
    with TemporaryDirectory(prefix="draft-", dir=folder.parent) as drafts:
        report, draft = Path(drafts, "report.json"), Path(drafts, "packages")
        pins = [f"{name}=={version}" for name, version in pinned.items()]
        # With --target alone, pip would ignore what is installed, and download torch again.
        # So a dry run finds out what is needed, and a second call installs exactly that.
        _pip(missing, "--dry-run", f"--report={report}", *requirements, *pins)
        chosen = (each["metadata"] for each in json.loads(report.read_bytes())["install"])
        versions = [f"{each['name']}=={each['version']}" for each in chosen]
        _pip(missing, "--no-deps", "--no-compile", f"--target={draft}", *versions)
        files = (path.relative_to(draft) for path in draft.rglob("*") if not path.is_dir())
        names = "".join(f"{folder.name}/{file}\0" for file in files)
        folder.with_suffix(".files").write_bytes(os.fsencode(names))  # for deleting.sh
        draft.rename(folder)


def _pip(missing: list[str], *arguments: str) -> None:
    """Run `pip install` with these arguments. `missing` is only for the error message."""
    # Nothing is installed into the environment itself, so turn off pip's checks that protect it.
    env = {**os.environ, "PIP_REQUIRE_VIRTUALENV": "0", "PIP_BREAK_SYSTEM_PACKAGES": "1"}
    command = [*_pip_command(), "install", "--quiet", "--disable-pip-version-check", *PIP_OPTIONS]
    if subprocess.run([*command, *arguments], env=env, stdout=sys.stderr, check=False).returncode:
        names = " ".join(map(shlex.quote, missing))
        _refuse(
            "pip can't get the packages that Atoll needs. If this machine has no package index, "
            f"let --setup export PIP_INDEX_URL or PIP_FIND_LINKS, or install them yourself: {names}"
        )


def _pip_command() -> list[str]:
    """A command that runs pip for this Python, even in an environment without pip, as uv makes."""
    if util.find_spec("pip"):
        return [sys.executable, "-P", "-m", "pip"]
    bundled = Path(sysconfig.get_path("stdlib"), "ensurepip", "_bundled")
    for wheel in Path(sysconfig.get_config_var("WHEEL_PKG_DIR") or bundled).glob("pip-*.whl"):
        return [sys.executable, str(wheel / "pip")]
    if not shutil.which("pip3"):
        _refuse(f"{sys.executable} lacks packages that Atoll needs, and has no pip: install pip")
    return ["pip3", "--python", sys.executable]


def _how_to_activate() -> str:
    """Advice for an error. If an environment in the home folder has torch, the advice names it."""
    found = (path.parents[3] for path in Path.home().glob("*/lib/python3*/site-packages/torch"))
    for folder in sorted(found):
        if (folder / "bin" / "activate").exists() and folder != Path(sys.prefix):
            return f"{HOW_TO_ACTIVATE}, as in --setup 'source ~/{folder.name}/bin/activate'"
    return HOW_TO_ACTIVATE


def _refuse(why: str) -> NoReturn:
    raise SystemExit(f"atoll: {why}")


if __name__ == "__main__":
    main(sys.argv[1] == "trainer", sys.argv[2:])
