"""Makes Atoll run in the trainer's Python, without changing that Python's environment.

Users don't have to install Atoll on SSH and Slurm machines. `atoll up` copies its own package into
the folder of each part (the syncer or a site), and `start.sh` runs this file from there:

    atoll-packages/
        DIGEST/atoll/        the package, as it is on the user's machine
        adds-HASH/           what Atoll imports in the trainer's process, if this Python lacks it
        needs-HASH/          the other dependencies that it lacks, or has in too old a version

This script installs the missing dependencies with pip, and prints the Bash command that exports
their folders. The trainer's process only sees the first two, which never hold a package that it has
itself. If it has one of `IN_TRAINER` in too old a version, the user has to upgrade that. The third
is for the supervisor and the syncer (`scripts/atoll.sh`).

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
IN_TRAINER = (
    "h11",
    "msgspec",
    "numba",
    "numpy",
    "obstore",
    "psutil",
    "safetensors",
    "torch",
    "websockets",
)
"""The dependencies that Atoll imports in the trainer's process."""
OPTIONAL = "numba"
"""It only makes Atoll faster, and it supports a new NumPy or Python only after some months."""
FRAMEWORKS = ("torch", "jax")
PIP_OPTIONS = ("--no-cache-dir", "--only-binary=:all:", "--no-user", "--no-input", "--retries=1")
HOW_TO_ACTIVATE = "let --setup install your trainer, or activate its environment"
NEWER_PYTHON = (
    "create an environment there with a newer Python, as with `uv venv --python 3.14 ~/py314`, "
    "install your trainer in it, and add --setup 'source ~/py314/bin/activate'"
)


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
        _refuse(f"{sys.executable} is Python {found}, but Atoll needs 3.11: {NEWER_PYTHON}")
    in_trainer = [each for each in requirements if has_trainer and _name_in(each) in IN_TRAINER]
    _refuse_to_replace([each for each in in_trainer if not _is_met(each)])
    added = _provide(in_trainer, package.with_name("adds"), may_replace=False)
    path = os.pathsep.join(filter(None, [str(package), added, os.environ.get("PYTHONPATH")]))
    os.environ["PYTHONPATH"] = path  # so that pip finds what was just added
    sys.path += filter(None, [added])
    own = _provide(requirements, package.with_name("needs"), may_replace=True)
    variables = {"ATOLL_PYTHON": sys.executable, "PYTHONPATH": path, "ATOLL_OWN_PACKAGES": own}
    print("\nexport", *(f"{name}={shlex.quote(value)}" for name, value in variables.items()))


def _provide(requirements: list[str], prefix: Path, may_replace: bool) -> str:
    """The folder with the requirements that aren't met, after installing them; empty if all are."""
    missing = [each for each in requirements if not _is_met(each)]
    if not missing:
        return ""
    # The folder is reused for as long as this environment stays the same.
    installed = sorted(f"{each.name}=={each.version}" for each in metadata.distributions())
    environment = " ".join([sys.version, sys.prefix, *missing, *installed])
    folder = Path(f"{prefix}-{hashlib.sha256(environment.encode()).hexdigest()[:12]}")
    if not folder.exists():
        _install(missing, requirements, folder, may_replace)
    return str(folder)


def _name_in(requirement: str) -> str:
    return re.split("[>=]", requirement)[0]


def _refuse_to_replace(requirements: list[str]) -> None:
    """Exit if another version of one of these packages is installed."""
    conflicts = [each for each in requirements if _version_of(_name_in(each))]
    if conflicts:
        found = ", ".join(f"{name} {_version_of(name)}" for name in map(_name_in, conflicts))
        install = f"{sys.executable} -m pip install"
        if not util.find_spec("pip"):
            install = f"uv pip install --python {sys.executable}"
        _refuse(
            f"{sys.executable} has {found}, which is too old for Atoll. Your trainer may rely on "
            f"it, so Atoll doesn't replace it. Upgrade it there: {install} "
            + " ".join(map(shlex.quote, conflicts))
        )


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


def _install(missing: list[str], requirements: list[str], folder: Path, may_replace: bool) -> None:
    """Install the missing packages and their dependencies into `folder`.

    pip works in a temporary folder that is renamed at the end, so `folder` is never incomplete.
    """
    kept = ("torch",) if may_replace else ("torch", "numpy")  # torch is too large to download again
    pins = [f"{name}=={_version_of(name)}" for name in kept if _version_of(name)]
    _refuse_to_replace([each for each in missing if _name_in(each) in kept])
    print(f"atoll: installing {', '.join(missing)} into {folder}", file=sys.stderr)
    with TemporaryDirectory(prefix="draft-", dir=folder.parent) as drafts:
        report, draft = Path(drafts, "report.json"), Path(drafts, "packages")
        draft.mkdir()
        # With --target alone, pip would ignore what is installed, and download torch again.
        # So a dry run finds out what is needed, and a second call installs exactly that.
        dry_run = ("--dry-run", f"--report={report}", *pins)
        if not _try_pip(*dry_run, *requirements):
            print(f"atoll: trying again without {OPTIONAL}", file=sys.stderr)
            _pip(missing, *dry_run, *(each for each in requirements if _name_in(each) != OPTIONAL))
        chosen = (each["metadata"] for each in json.loads(report.read_bytes())["install"])
        versions = [f"{each['name']}=={each['version']}" for each in chosen]
        if not may_replace:
            _refuse_to_replace(versions)
        if versions:
            _pip(missing, "--no-deps", "--no-compile", f"--target={draft}", *versions)
        files = (path.relative_to(draft) for path in draft.rglob("*") if not path.is_dir())
        names = "".join(f"{folder.name}/{file}\0" for file in files)
        folder.with_suffix(".files").write_bytes(os.fsencode(names))  # for deleting.sh
        draft.rename(folder)


def _pip(missing: list[str], *arguments: str) -> None:
    """Run `pip install` with these arguments. `missing` is only for the error message."""
    if not _try_pip(*arguments):
        names = " ".join(map(shlex.quote, missing))
        _refuse(
            "pip can't get the packages that Atoll needs. If this machine has no package index, "
            f"let --setup export PIP_INDEX_URL or PIP_FIND_LINKS, or install them yourself: {names}"
        )


def _try_pip(*arguments: str) -> bool:
    """Run `pip install` with these arguments, and return whether it has succeeded."""
    # Nothing is installed into the environment itself, so turn off pip's checks that protect it.
    env = {**os.environ, "PIP_REQUIRE_VIRTUALENV": "0", "PIP_BREAK_SYSTEM_PACKAGES": "1"}
    command = [*_pip_command(), "install", "--quiet", "--disable-pip-version-check", *PIP_OPTIONS]
    done = subprocess.run([*command, *arguments], env=env, stdout=sys.stderr, check=False)
    return done.returncode == 0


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
