"""A release needs the suites outside CI to have passed with the present source."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from suites import RECORDS, SUITES, run_and_record, stale_suites


def commit(root: Path, path: str, text: str) -> str:
    """Write a file, and commit everything. Returns the commit."""
    (root / path).parent.mkdir(exist_ok=True)
    (root / path).write_text(text)
    git = ["git", "-C", str(root), "-c", "user.name=Ann", "-c", "user.email=ann@example.com"]
    subprocess.run([*git, "add", "."], check=True)
    subprocess.run([*git, "commit", "--quiet", "--message", path], check=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()


@pytest.fixture
def root(tmp_path: Path) -> Path:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    commit(tmp_path, RECORDS, "")
    return tmp_path


def test_suites_are_stale_once_the_source_changes(root: Path) -> None:
    tested = commit(root, "src/a.py", "1")
    assert stale_suites(root) == dict.fromkeys(SUITES)
    assert [run_and_record(suite, ["true"], root) for suite in SUITES] == [0] * len(SUITES)
    commit(root, "README.md", "other files don't matter")
    assert stale_suites(root) == {}
    (root / "src/b.py").write_text("2")
    assert stale_suites(root) == dict.fromkeys(SUITES, tested)
    commit(root, "src/b.py", "2")
    assert stale_suites(root) == dict.fromkeys(SUITES, tested)


def test_only_a_pass_of_committed_source_is_recorded(root: Path) -> None:
    commit(root, "src/a.py", "1")
    assert run_and_record("test-power", ["false"], root) == 1
    assert run_and_record("test-power", ["touch", str(root / "src/b.py")], root) == 0
    assert run_and_record("test-power", ["true"], root) == 0
    assert not (root / RECORDS).read_text()
