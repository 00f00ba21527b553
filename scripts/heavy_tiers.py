"""Print which heavy tests a change needs: one line per tier, separated by tabs.

    run    <tier>  <file> <file> ...
    leave  <tier>  <why it isn't needed>

A tier is the heavy tests of one folder in `tests/`. It is needed if that folder has changed, or the
package with the same name, or something that everything depends on. Heavy tests at the top of
`tests/` test the whole system, so any change of the source needs them. Those of `studies/` are one
tier. Each file of `tests/engines` is a tier, and they come last: they take longest. If it
is unknown what has changed, all tiers run.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).resolve().parent.parent
WHOLE_SYSTEM = "whole-system"
STUDIES = "studies"
ENGINES = "engines"
LAST = ("engines/kubernetes", "engines/ray")
COMMON = ("src/atoll/core/", "tests/conftest.py", "pyproject.toml", "constraints.txt", ".ci/")
ALSO = {
    "examples": ("examples/",),
    "integrations": ("examples/",),
    "launch": ("src/atoll/integrations/",),
}


def git(*args: str) -> str:
    """The output of git; empty if it failed."""
    command = ["git", "-C", str(ROOT), *args]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stdout.strip() if done.returncode == 0 else ""


def base_commit() -> str:
    """The commit to compare with: where this branch left main, or else the previous one."""
    head = git("rev-parse", "HEAD")
    for branch in ("origin/HEAD", "origin/main", "main"):
        base = git("merge-base", "HEAD", branch)
        if base and base != head:
            return base
    return git("rev-parse", "--verify", "--quiet", "HEAD~1")


def changed_paths() -> list[str] | None:
    """Changed paths, including uncommitted ones. None if there is nothing to compare with."""
    base = base_commit()
    if not base:
        return None
    tracked = git("diff", "--name-only", base).splitlines()
    return tracked + git("ls-files", "--others", "--exclude-standard").splitlines()


def heavy_files() -> list[str]:
    """Test files with at least one heavy test."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "heavy"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
    if done.returncode not in (0, 5):  # 5: there are none
        sys.exit(f"heavy_tiers: pytest cannot collect the tests:\n{done.stdout}{done.stderr}")
    files = (line.split("::")[0] for line in done.stdout.splitlines() if "::" in line)
    return list(dict.fromkeys(files))


def tiers_of(files: list[str]) -> dict[str, list[str]]:
    """The test files of each tier."""
    tiers: dict[str, list[str]] = {}
    for name in files:
        parts = PurePosixPath(name).parts
        folder = parts[1] if len(parts) > 2 else WHOLE_SYSTEM
        tier = STUDIES if parts[0] == STUDIES else folder
        if tier == ENGINES:
            tier += f"/{PurePosixPath(name).stem.removeprefix('test_')}"
        tiers.setdefault(tier, []).append(name)
    return dict(sorted(tiers.items(), key=lambda each: (ENGINES in each[0], LAST.count(each[0]))))


def watched_by(tier: str) -> tuple[str, ...]:
    """The paths whose changes need this tier."""
    if tier == WHOLE_SYSTEM:
        return ("src/", "tests/test_", "tests/pair.py", *COMMON)
    if tier == STUDIES:
        return ("studies/", *COMMON)
    if tier.startswith(ENGINES):
        return ("src/atoll/launch/", "tests/engines/", "scripts/lab", *COMMON)
    return (f"src/atoll/{tier}/", f"tests/{tier}/", *ALSO.get(tier, ()), *COMMON)


def main() -> int:
    """Print a line for every tier."""
    changed = changed_paths()
    for tier, files in tiers_of(heavy_files()).items():
        watched = watched_by(tier)
        if changed is None or any(path.startswith(watched) for path in changed):
            print("run", tier, " ".join(files), sep="\t")
        else:
            print("leave", tier, f"nothing changed in {', '.join(watched)}", sep="\t")
    return 0


if __name__ == "__main__":
    sys.exit(main())
