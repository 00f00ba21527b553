"""Builds the packages for PyPI, and tries them with every Python on this machine.

    python scripts/release.py [--pythons python3.11 python3.15] [--untested]

It refuses if `src/` has changed since one of the suites outside CI last passed (`suites.py`). It
uploads nothing. If everything works, it prints the commands that do.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from tempfile import TemporaryDirectory

from suites import stale_suites

ROOT = Path(__file__).resolve().parent.parent
DIST = ROOT / "dist"
PYTHONS = ("python3.15", "python3.14", "python3.13", "python3.12", "python3.11")
FILES = (
    "common/observe/dashboard/dashboard.html",
    "demo/demo.toml",
    "launcher/scripts/start.sh",
    "py.typed",
)
"""Some files that aren't Python, and are easily forgotten in a package."""
MAX_LOSS = 3.0
"""The demo's held-out loss starts at 5.5, and should end near 2."""


def main() -> int:
    """Build, then try the wheel with every Python, and the sdist with one."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--pythons", nargs="*", default=[p for p in PYTHONS if _works(p)])
    parser.add_argument("--untested", action="store_true", help="go on if a suite hasn't passed")
    arguments = parser.parse_args()
    pythons, stale = arguments.pythons, stale_suites()
    for suite, commit in stale.items():
        since = f"since src/ changed after {commit[:8]}" if commit else "yet"
        print(f"release: `make {suite}` hasn't passed {since}", file=sys.stderr)
    if stale and not arguments.untested:
        print("release: run that first, or `make release UNTESTED=yes`", file=sys.stderr)
        return 2
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    if f"## [{version}]" not in (ROOT / "CHANGELOG.md").read_text():
        print(f"release: CHANGELOG.md has no section [{version}]: write it first", file=sys.stderr)
        return 2
    shutil.rmtree(DIST, ignore_errors=True)
    subprocess.run([sys.executable, "-m", "build", "--outdir", DIST, ROOT], check=True)
    (wheel,), (sdist,) = DIST.glob("*.whl"), DIST.glob("*.tar.gz")
    for python, package in [*((python, wheel) for python in pythons), (pythons[0], sdist)]:
        print(f"release: {package.name} under {python}", flush=True)
        _try(python, package)
    print(f"\nTo release {version}:\n")
    print(f"  git tag v{version} && git push --tags\n  twine upload dist/*")
    return 0


def _works(python: str) -> bool:
    found = shutil.which(python)
    return bool(found) and subprocess.run([python, "-V"], capture_output=True).returncode == 0


def _try(python: str, package: Path) -> None:
    """Install the package in a new environment, and run the demo."""
    with TemporaryDirectory() as folder:
        venv = Path(folder, "venv")
        setup: list[str | Path] = [python, ROOT / "scripts/setup_venv.py", "--venv", venv]
        subprocess.run([*setup, "--package", package], check=True)
        where = "import atoll, pathlib; print(pathlib.Path(atoll.__file__).parent)"
        printed = subprocess.run(
            [venv / "bin/python", "-I", "-c", where], check=True, capture_output=True, text=True
        )
        installed = Path(printed.stdout.strip())
        lacking = [name for name in FILES if not (installed / name).exists()]
        assert installed.is_relative_to(venv) and not lacking, f"{installed} lacks {lacking}"
        demo = subprocess.run(
            [venv / "bin/atoll", "demo", "--json"], check=True, cwd=folder, stdout=subprocess.PIPE
        )
        report = json.loads(demo.stdout.splitlines()[-1])
        first, last = report["loss_first"], report["loss_last"]
        if not last <= MAX_LOSS:  # this also catches NaN
            sys.exit(f"release: the demo's held-out loss is {last:.3f}, above {MAX_LOSS}")
        print(f"release: it trains, from a held-out loss of {first:.3f} to {last:.3f}")


if __name__ == "__main__":
    sys.exit(main())
