"""Runs and sites for the tests of `atoll run`, started as a user would start them."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from atoll.common.observe.dashboard.past import load_history
from atoll.common.observe.status import Status
from atoll.common.syncer_client import fetch_status
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder
from cli.served import command, served
from examples.test_examples import wait_until

LIMIT_S = 600.0


class Site:
    """`atoll run` as a process."""

    def __init__(self, run: Run, name: str, words: tuple[object, ...], more: dict[str, str]):
        self.name, self._run, self._log = name, run, run.home / f"{name}.log"
        who = {"ATOLL_INVITE": "reef/run.invite", "ATOLL_NAME": name}
        arguments = [sys.executable, "-m", "atoll", "run", *map(str, words)]
        with self._log.open("w") as log:
            env = os.environ | who | {"HF_HUB_OFFLINE": "1", "PYTHONUNBUFFERED": "1"} | more
            self.process = subprocess.Popen(
                arguments, stdout=log, stderr=log, cwd=run.home, env=env
            )

    @property
    def said(self) -> str:
        return self._log.read_text()

    def exits_with(self, code: int) -> str:
        assert self.process.wait(LIMIT_S) == code, self.said
        return self.said

    def is_merged(self, after: dict[str, Any] | None = None) -> dict[str, Any]:
        """Wait until its work is merged, in a later life than `after`. Returns its status."""
        found: dict[str, Any] = {}

        def is_merged() -> bool:
            assert self.process.poll() is None, self.said
            found.update(self._run.status().get("learners", {}).get(self.name, {}))
            return bool(found.get("merged")) and found["process"] != (after or {}).get("process")

        wait_until(is_merged)
        return found

    def crash(self) -> None:
        """Kill its learner, and wait until that is back."""
        before = self.is_merged()
        os.kill(pid_of(before), signal.SIGKILL)
        self.is_merged(after=before)

    def end(self) -> None:
        self.process.terminate()
        self.process.wait(LIMIT_S)


class Run:
    """A run in the folder `home/reef`, with its syncer."""

    def __init__(self, home: Path, stack: ExitStack) -> None:
        self.home, self.folder, self._stack = home, RunFolder(home / "reef"), stack

    def begin(self, *options: object, K: str = "1", data: str = "auto") -> Run:
        address = ("--address", f"127.0.0.1:{free_port()}")
        assert command("init", self.folder.root, *address, *options) == 0
        file = self.folder.root / "reef.toml"
        text = file.read_text().replace('# data = "auto"', f'data = "{data}"')
        file.write_text(text.replace("K = 1", f"K = {K}"))
        self._stack.enter_context(served(file, self.folder.root))
        return self

    def site(self, name: str, *words: object, **more: str) -> Site:
        site = Site(self, name, words if "--" in words else ("--", *words), more)
        self._stack.callback(site.end)
        return site

    def script(self, text: str) -> tuple[str, Path]:
        """The command that runs this code."""
        path = self.home / f"script_{len([*self.home.glob('script_*')])}.py"
        path.write_text(text)
        return sys.executable, path

    def status(self) -> Status:
        return fetch_status(invite_at(self.folder.root))

    def held_out(self, name: str) -> list[float]:
        """A site's held-out losses, as the syncer has saved them for the page."""
        samples = load_history(self.folder.blobs()).points
        losses = (each.sites.get(name, (None, None))[1] for each in samples)
        return [*dict.fromkeys(each for each in losses if each is not None)]

    def stop(self) -> None:
        assert command("down", "--only-stop", self.folder.root) == 0

    def export(self) -> Path:
        assert command("export", self.folder.root, "--out", self.home / "export") == 0
        return self.home / "export"


def pid_of(learner: dict[str, Any]) -> int:
    found = re.match(r"\d+", learner["process"])
    assert found is not None
    return int(found[0])


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    with ExitStack() as stack:
        yield Run(tmp_path, stack)
