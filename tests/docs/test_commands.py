"""Runs the commands in the users' pages, page by page and in order, as a reader would.

Only what can't exist here is replaced: host names, ports, the bucket (by a shared folder), and the
GPU. If a page assumes that a run is under way, the test starts one first.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import forked
from atoll.common.observe.status import Status
from atoll.launcher.config.lookup import watcher_at
from atoll.launcher.config.ports import free_port
from cli.served import LIMIT_S
from docs.test_pages import ROOT, USER_PAGES, blocks
from forked import Process

NOT_RUN = {
    "make": "CI runs these targets",
    "pip": "`make release` installs the package",
    "python3": "`test_first_run_of_the_readme_works` makes the environment",
    "hf": "it needs an account",
    "python": "the examples have their own tests, in tests/examples",
}
"""`test_pages.py` still checks the options of our own scripts and targets."""
KEEP_RUNNING = ("syncer", "learner", "watch")
TUTORIAL = ROOT / "docs/getting-started/tutorial.md"
"""`test_tutorial.py` runs that page on machines with SSH servers."""
BLOCKS = [each for each in blocks("sh") if each.page in USER_PAGES]
PAGES = sorted({each.page for each in BLOCKS if "atoll " in each.text} - {TUTORIAL})


class Reader:
    """Types commands in the current folder. Those that keep running get their own terminal."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._running: dict[str, Process] = {}
        self._run = ""

    def type(self, line: str) -> None:
        """Type a line from a page."""
        line = re.sub(r"HOST|127.0.0.1:7420|\S+\.example\.org", lambda _: _address(), line)
        line = line.replace("s3://my-bucket", str(Path("bucket").resolve()))
        line = line.replace("--device cuda", "--device cpu")
        line = line.replace("examples/", f"{ROOT}/examples/")
        match shlex.split(line, comments=True):
            case ["atoll", "init", run, *options]:
                self._init(run, options)
            case ["atoll", "run", *_]:
                pass  # tests/launcher runs it with the real trainers
            case ["atoll", "up", *words]:  # tests/launcher and tests/engines start such runs
                self._finish("up", "--print", *words)
            case ["atoll", "logs" | "down" | "ls", *_] | ["atoll", "watch", _, "--site", *_]:
                pass  # the same tests look after the runs that they have started
            case ["atoll", "gpu-check"]:
                pass  # tests/demo/gpu_check runs it
            case ["atoll", "plan" | "doctor", *_] as words:
                self._finish(*words[1:])
            case ["atoll", "move", *_] as words:
                self._prepare(words[1:])
                self._finish(*words[1:])
                assert self._running.pop("syncer reef").wait(LIMIT_S) == 3, "the old syncer stops"
                self._start("syncer", "reef")
            case ["atoll", *words]:
                self._prepare(words)
                (self._start if words[0] in KEEP_RUNNING else self._finish)(*words)
            case ["for", *_]:
                subprocess.run(line, shell=True, check=True)
            case words:
                assert not words or words[0] in NOT_RUN, f"don't know how to run: {line}"

    def _init(self, run: str, options: list[str]) -> None:
        self.stop()
        for folder in (run, f"bucket/{run}"):
            shutil.rmtree(folder, ignore_errors=True)
        if not {"--address", "--at"} & {*options}:
            options += ["--address", _address()]
        self._finish("init", run, *options)
        self._run = run

    def _prepare(self, words: list[str]) -> None:
        """Bring about the situation that the page describes before this command."""
        command = words[0]
        if command == "move" or not self._run:
            self._init("reef", ["--tokens", "1000000"])
            self._start("syncer", "reef")
        if command == "remove" and "--revoke" not in words:
            self._start_learner("site-b")
            self._running.pop(self._key("site-b")).kill()
            self._wait(lambda now: bool(now) and now["learners"]["site-b"]["state"] == "away")
        if command in ("export", "move") and not self._status().get("tally", {}).get("merges"):
            self._start_learner("site-c")
        if "19" in words:
            self._wait(lambda _: bool(self._snapshots()))
            words[words.index("19")] = str(self._snapshots()[0]["number"])

    def _start_learner(self, name: str) -> None:
        self._start(
            "learner", "--invite", f"{self._run}/run.invite", "--name", name, "batch_size=4"
        )

    def _snapshots(self) -> Any:
        return json.loads(self._finish("export", self._run, "--list", "--json"))["snapshots"]

    def _finish(self, *words: str) -> str:
        done = forked.run(["-m", "atoll", *words], LIMIT_S)
        assert done.returncode == 0, f"atoll {' '.join(words)}: {done.stderr}"
        return done.stdout

    def _start(self, *words: str) -> None:
        with Path("terminals.log").open("ab") as log:
            process = self._stack.enter_context(forked.python(["-m", "atoll", *words], log, log))
        self._stack.callback(process.terminate)
        self._running[" ".join(words)] = process
        if words[0] == "learner":
            self._wait_for_merge_of(words[words.index("--name") + 1])
        elif words[0] == "syncer":
            self._wait(lambda status: bool(status))

    def _key(self, name: str) -> str:
        return next(key for key in self._running if f"--name {name}" in key)

    def _status(self) -> Status:
        look = watcher_at(Path(self._run)).poll()
        return look.status if look.answers or look.status.get("phase") == "ended" else {}

    def _wait_for_merge_of(self, name: str) -> None:
        self._wait(lambda status: status.get("learners", {}).get(name, {}).get("merged_in", 0) > 0)

    def _wait(self, is_there: Callable[[Status], bool]) -> None:
        until_s = time.monotonic() + LIMIT_S
        while not is_there(self._status()):
            self._check()
            assert time.monotonic() < until_s, Path("terminals.log").read_text()
            time.sleep(0.2)

    def _check(self) -> None:
        for command, process in self._running.items():
            assert not process.poll(), f"{command}: {Path('terminals.log').read_text()}"

    def _stop(self, key: str) -> None:
        process = self._running.pop(key)
        process.terminate()
        process.wait(LIMIT_S)

    def stop(self) -> None:
        """Check that no command has failed, and stop them, the newest first."""
        self._check()
        for key in reversed([*self._running]):
            self._stop(key)


def _address() -> str:
    return f"127.0.0.1:{free_port()}"


@pytest.fixture
def reader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Reader]:
    monkeypatch.chdir(tmp_path)
    Path("bucket").mkdir()
    with ExitStack() as stack:
        yield Reader(stack)


def case(page: Path) -> object:
    """The commands on some pages train or simulate for too long for CI."""
    is_long = page.name in ("download.md", "plan.md", "syncer.md", "gpu-check.md")
    marks = [pytest.mark.extended] if is_long else []
    return pytest.param(page, id=page.name, marks=marks)


@pytest.mark.slow
@pytest.mark.parametrize("page", [case(page) for page in PAGES])
def test_commands_in_the_docs_run(page: Path, reader: Reader) -> None:
    lacks_rsync = False
    for block in (each for each in BLOCKS if each.page == page):
        for line in block.text.replace("\\\n", " ").splitlines():
            if "rsync" in line and not shutil.which("rsync"):
                lacks_rsync = True
            else:
                reader.type(line)
    reader.stop()
    if lacks_rsync:
        pytest.skip("the other commands work, but rsync isn't installed")


def test_recording_shows_the_commands_of_the_readme() -> None:
    first = next(block for block in BLOCKS if block.page.name == "README.md")
    commands = [line for line in first.text.splitlines() if line.startswith("atoll ")]
    picture = (ROOT / "docs/pictures/run.svg").read_text(encoding="utf-8")
    assert re.findall(r">\$ (atoll .*?)<", picture) == commands, "run scripts/record_run.py"


@pytest.mark.heavy
@pytest.mark.timeout(1800)
def test_first_run_of_the_readme_works(tmp_path: Path) -> None:
    """Its very lines, in a clone. The constraints only keep pip to the versions that we test."""
    first = next(block for block in BLOCKS if block.page.name == "README.md")
    subprocess.run(["git", "clone", "--quiet", ROOT, tmp_path], check=True)
    environment = os.environ | {"PIP_CONSTRAINT": str(ROOT / "constraints.txt"), "PYTHONPATH": ""}
    subprocess.run(["bash", "-ec", first.text], cwd=tmp_path, env=environment, check=True)

    scored: list[str | Path] = [
        tmp_path / "env/bin/python",
        "examples/dates/score.py",
        "dates-model",
    ]
    printed = subprocess.run(scored, cwd=tmp_path, check=True, capture_output=True, text=True)
    before, after = map(int, re.findall(r"(\d+) of 48", printed.stdout))
    assert before <= 2 and after >= 40
    assert (tmp_path / "dates-output/page.html").exists()
