"""Records when the test suites that CI leaves out last passed, so that a release can check that.

    python scripts/suites.py test-power COMMAND...

runs the command. If it succeeds, `tests/passed.toml` gets the commit that was tested. It also gets
git's hash of `src/`, which still identifies the code after a rebase or a change to the docs.
"""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
RECORDS = "tests/passed.toml"
SUITES = ("test-engines", "test-extended", "test-power", "test-trainers")
HEAD = "# The commit at which each suite outside CI last passed. scripts/suites.py writes this.\n"


def run_and_record(suite: str, command: list[str], root: Path = ROOT) -> int:
    """Run a whole suite, and return its exit code."""
    commit, source = _git(root, "rev-parse", "HEAD"), _source(root)
    code = subprocess.run(command, check=False).returncode
    if code:
        return code
    if source is None or source != _source(root):
        print(f"{suite} has passed, but isn't recorded: commit src/ first, and leave it unchanged")
        return 0
    records = _records(root) | {suite: {"commit": commit, "src": source}}
    tables = [
        f'\n[{name}]\ncommit = "{record["commit"]}"\nsrc = "{record["src"]}"\n'
        for name, record in sorted(records.items())
    ]
    (root / RECORDS).write_text(HEAD + "".join(tables))
    print(f"{suite} has passed at {commit[:8]}: commit {RECORDS}")
    return 0


def stale_suites(root: Path = ROOT) -> dict[str, str | None]:
    """The suites that haven't passed with the present `src/`, and the commits at which they did."""
    records, source = _records(root), _source(root)
    return {
        suite: records[suite]["commit"] if suite in records else None
        for suite in SUITES
        if suite not in records or records[suite]["src"] != source
    }


def _records(root: Path) -> dict[str, dict[str, str]]:
    return tomllib.loads((root / RECORDS).read_text())


def _source(root: Path) -> str | None:
    """Git's hash of `src/`. None if it has uncommitted changes, or if this isn't a clone."""
    if _git(root, "status", "--porcelain", "src"):
        return None
    return _git(root, "rev-parse", "--verify", "--quiet", "HEAD:src") or None


def _git(root: Path, *arguments: str) -> str:
    done = subprocess.run(
        ["git", *arguments], cwd=root, capture_output=True, text=True, check=False
    )
    return done.stdout.strip()


if __name__ == "__main__":
    sys.exit(run_and_record(sys.argv[1], sys.argv[2:]))
