"""Measures the power of the tests: plants one bug at a time, and says which test of CI finds it.

    make test-power                         all bugs in tests/planted_bugs.toml
    make test-power BUGS="ledger skipped"   those with one of these words in their description

Each bug goes into a copy of the repository. The nearest tests run first, and the first failure ends
the search, so only a bug that they miss costs whole stages of CI. The exit code is 1 if a bug
survives.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
STAGES = ("test", "test-integrations", "test-long", "test-simulated")
"""The targets of CI that run tests."""
VENV = ROOT / ".venv"
"""The copy gets this path. Through a link, processes wouldn't find `tests/warm`'s server."""
NO_SETUP = (f"--assume-old={VENV}/.atoll-ready", f"--assume-old={VENV}/.atoll-extras")
"""A setup would install the copy into our own environment."""
TIMEOUT_S = 120
"""For the nearest tests: a bug may make one hang."""


@dataclass(frozen=True)
class Bug:
    """`right` becomes `wrong` in a file of `src/atoll`. `near` names the most likely tests."""

    what: str
    file: str
    right: str
    wrong: str
    near: str

    def fits(self) -> bool:
        """Whether the source still has exactly one place for it."""
        return (ROOT / "src/atoll" / self.file).read_text().count(self.right) == 1


def all_bugs() -> list[Bug]:
    """The bugs in `tests/planted_bugs.toml`."""
    listed = tomllib.loads((ROOT / "tests/planted_bugs.toml").read_text())["bug"]
    return [Bug(**bug) for bug in listed]


def main(words: list[str]) -> int:
    """Print a line for each bug, and a summary."""
    bugs = [bug for bug in all_bugs() if not words or any(word in bug.what for word in words)]
    for bug in bugs:
        if not bug.fits():
            sys.exit(f"{bug.file} doesn't have `{bug.right}` exactly once: update the bug")
    num_found = 0
    with tempfile.TemporaryDirectory(prefix="atoll-bugs-") as folder:
        copy = Path(folder, "atoll")
        shutil.copytree(ROOT, copy, ignore=shutil.ignore_patterns(".venv", "build", ".*_cache"))
        for bug in bugs:
            began_s = time.monotonic()
            test = search(bug, copy)
            num_found += test is not None
            print(f"{time.monotonic() - began_s:4.0f} s  {bug.what}\n{'':8}{test or 'SURVIVED'}")
    print(f"CI finds {num_found} of {len(bugs)} bugs")
    return int(num_found < len(bugs))


def search(bug: Bug, copy: Path) -> str | None:
    """The first test that fails with this bug, if any."""
    file = copy / "src/atoll" / bug.file
    text = file.read_text()
    file.write_text(text.replace(bug.right, bug.wrong))
    try:
        nearest = [("test", bug.near), ("test-long", bug.near)]  # the quick, then the slow tests
        for stage, tests in [*nearest, *((stage, "") for stage in STAGES)]:
            if failed := first_failure(stage, tests, copy):
                return failed
        return None
    finally:
        file.write_text(text)


def first_failure(stage: str, tests: str, copy: Path) -> str | None:
    """Run a stage, or only these of its tests. Returns the test that has failed, if any."""
    flags = f"-n 0 --timeout {TIMEOUT_S} {tests}" if tests else ""
    command = ["make", *NO_SETUP, stage, f"VENV={VENV}", f"PYTEST_FLAGS=-x {flags}"]
    environment = {**os.environ, "MAKEFLAGS": ""}
    done = subprocess.run(
        command, cwd=copy, env=environment, capture_output=True, text=True, check=False
    )
    failed = re.search(r"^(?:FAILED|ERROR) (\S+)", done.stdout, re.MULTILINE)
    if failed:
        return failed[1]
    has_no_tests = "Error 5" in done.stderr  # pytest's exit code
    if done.returncode and not has_no_tests:
        sys.exit(f"make {stage} has failed outside of any test:\n{done.stdout}{done.stderr}")
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
