"""Plays a scenario as a user would: with the `atoll` command, in a working folder of its own.

    start the sites ─► all are merged ─► late sites ─► kills, one by one ─► the end ─► export

The rig follows the run only through the witness. While it waits for somebody to join or to heal, it
slows all steps down (`probe/sitecustomize.py`), so that the run doesn't end first.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal
from unittest.mock import patch

import tomli_w

import soft_gpu
import warm
from atoll.common.store.places import store_at
from atoll.launcher.config.ports import free_port
from leftovers import processes_of
from s3_server import s3_server
from scenarios.checks import Install, Outcome
from scenarios.ssh_boxes import ssh_boxes
from scenarios.tasks import Task
from scenarios.witness import Witness

HERE = Path(__file__).resolve().parent
RUN, SYNCER, MERGER = "reef", "syncer", "merger"
STEP_S = 0.02
CALM_MERGES, CALM_SHARE = 16, 0.15
"""How many merges come before each late site or kill, and how much of the run at full speed."""
LIMIT_S = 840.0
"""For any one wait. On a slow and busy machine, the longest takes half of this."""


@dataclass(frozen=True)
class Site:
    """`--output_dir` is added to its command."""

    name: str
    command: str
    is_slow: bool = False
    """Its steps take three times as long."""
    is_late: bool = False
    is_guest: bool = False


@dataclass(frozen=True)
class Scenario:
    """A run with default settings. With a guest it is started by hand, otherwise by `atoll up`."""

    name: str
    task: Task
    sites: tuple[Site, ...]
    steps: int = 0
    """For loops whose length Atoll can't read."""
    store: Literal["syncer's disk", "shared folder", "s3"] = "syncer's disk"
    over_ssh: bool = False
    has_two_mergers: bool = False
    """A model gets two from 537 million parameters on, so this shrinks the tiles instead."""
    kills: tuple[str, ...] = ()
    """Sites, `SYNCER` or `MERGER`. Each gets SIGKILL, and has to come back by itself."""
    are_cut_off: tuple[str, ...] = ()
    """Sites whose loop starts again so late that the run ends first. They save nothing."""
    imports: tuple[str, ...] = ()
    """Libraries for a warm server of its own, so that they aren't imported at each start."""
    has_gpu: bool = False
    """Its sites share a software GPU, for which Atoll must never wait during a step."""
    is_cold: bool = False
    """Every process starts as it does for a user, and not as a fork."""
    is_extended: bool = False
    """CI leaves it to `make test-extended`."""


def play(scenario: Scenario, home: Path) -> Outcome:
    """Run a scenario to its end. Every process's output is printed afterwards."""
    with ExitStack() as stack:
        rig = Rig(scenario, home, stack)
        is_by_hand = any(site.is_guest for site in scenario.sites)
        with rig.start_by_hand() if is_by_hand else rig.start_with_up():
            rig.disturb()
        assert not processes_of(home / "work"), "processes are left"
        savers = [site.name for site in scenario.sites if site.name not in scenario.are_cut_off]
        saved = {name: home / "saved" / name for name in savers}
        installs = [install for _, install in rig.installs()]
        waits = {*(home / "waits").read_text().splitlines()} if scenario.has_gpu else set()
        return Outcome(home / "export", saved, installs, rig.witness, waits)


class Rig:
    witness: Witness

    def __init__(self, scenario: Scenario, home: Path, stack: ExitStack) -> None:
        self.scenario, self.home, self._stack = scenario, home, stack
        self._running: list[subprocess.Popen[bytes]] = []
        self._calm_until = 0.0
        for name in ("installs", "logs"):
            (home / name).mkdir()
        shutil.copytree(HERE / "user", home / "work", ignore=shutil.ignore_patterns("__pycache__"))
        scenario.task.write_data(home / "work")
        (home / "brake").touch()
        self._at = {"shared folder": str(home / "shared"), "s3": "s3://runs"}.get(scenario.store)
        if scenario.store == "s3":
            stack.enter_context(s3_server(home / "s3"))
        self._programs = str(Path(sys.executable).parent)
        self._path = f"{self._programs}:{os.environ['PATH']}"
        if scenario.over_ssh:
            names = [site.name for site in scenario.sites]
            self._path = f"{stack.enter_context(ssh_boxes(home / 'boxes', names))}:{self._path}"
        self._warm = {warm.ADDRESS: "" if scenario.is_cold else os.environ[warm.ADDRESS]}
        if scenario.has_gpu:  # its server can't be a fork of one that already has torch
            gpu_variables = soft_gpu.environment()
            with patch.dict(os.environ, warm.cold(gpu_variables)):
                server = warm.server("soft_gpu.installed", "atoll", *scenario.imports)
                # A fork doesn't inherit the server's variables.
                self._warm = stack.enter_context(server) | gpu_variables
        elif scenario.imports:
            self._warm = stack.enter_context(warm.server("atoll", *scenario.imports))
        stack.callback(self._clean_up)

    # ------------------------------------------------------------ two ways to start and end

    @contextmanager
    def start_with_up(self) -> Iterator[None]:
        (self.home / "work" / "reef.toml").write_text(self._run_file())
        up = self._start("up", "up", "reef.toml", "--json")
        self.wait("the run's log", self._find_log)
        yield
        self.wait("the end", lambda: up.poll() is not None)
        assert up.returncode == 0
        result = json.loads((self.home / "logs/up.out").read_text().splitlines()[-1])
        self._keep_logs()
        assert set(result["parts"].values()) == {"over"}, "a site hasn't exited with 0"
        self._finish("down", RUN, "--out", str(self.home / "export"))

    @contextmanager
    def start_by_hand(self) -> Iterator[None]:
        trusted = [site for site in self.scenario.sites if not site.is_guest]
        folder, address = f"runs/{RUN}", f"127.0.0.1:{free_port()}"
        where = ["--at", self._at] if self._at else ["--address", address]
        size = ["--learners", str(len(trusted)), "--steps", str(self.scenario.steps)]
        self._finish("init", folder, *where, *size)
        self._start(SYNCER, "syncer", folder)
        for site in self.scenario.sites:
            if site.is_guest:
                self._finish("invite", folder, site.name)
            invite = f"{folder}/{site.name if site.is_guest else 'run'}.invite"
            who = ["--invite", invite, "--name", site.name]
            command = shlex.split(self._command_of(site))
            self._start(site.name, "run", *who, "--", *command, env=self._variables(site))
            if site.is_guest:  # it comes first, and so could try to describe the model
                log = self.home / "logs" / f"{site.name}.err"
                self.wait("the guest", lambda log=log: "after a trusted site" in log.read_text())
        self.wait("the run's log", self._find_log)
        yield
        self.wait("the end", lambda: None not in [process.poll() for process in self._running])
        assert {process.returncode for process in self._running} == {0}
        self._finish("export", folder, "--out", str(self.home / "export"))

    def _run_file(self) -> str:
        launch: dict[str, Any] = {
            "secrets": [name for name in os.environ if name.startswith("AWS_")]
        }
        launch |= {"at": self._at} if self._at else {}
        if self.scenario.over_ssh:
            launch["setup"] = f"export PATH={self._programs}:$PATH"
        run = {"run": RUN} | ({"budget_steps": self.scenario.steps} if self.scenario.steps else {})
        sites = []
        for site in self.scenario.sites:
            on = f"ssh://{site.name}" if self.scenario.over_ssh else "here"
            table = {"name": site.name, "on": on, "command": self._command_of(site)}
            sites.append(table | {"env": self._variables(site)})
        shared = launch | {"env": self._variables()}
        return tomli_w.dumps({"run": run, "launch": shared, "site": sites})

    def _command_of(self, site: Site) -> str:
        command = f"{site.command} --output_dir {self.home}/saved/{site.name}"
        if site.is_late:
            waiting = f"until [ -e {self.home}/late ]; do sleep 0.2; done"
            return shlex.join(["sh", "-c", f"{waiting}; exec {command}"])
        return command

    def _variables(self, site: Site | None = None) -> dict[str, str]:
        variables = {
            "PYTHONPATH": warm.python_path(HERE / "probe"),
            **self._warm,
            "OMP_NUM_THREADS": "1",
            "THP_MEM_ALLOC_ENABLE": "1",  # huge pages save the real model a tenth of its time
            "SCENARIO_HOME": str(self.home),
            "SCENARIO_STEP_S": str(3 * STEP_S if site and site.is_slow else STEP_S),
        }
        if self.scenario.has_two_mergers:
            variables["SCENARIO_TILE_NUMEL"] = "256"
        return variables

    def _find_log(self) -> bool:
        if self._at:
            self.witness = Witness(store_at(f"{self._at}/{RUN}"))
            return True
        # `up` renames folders meanwhile. Unlike `glob`, `os.walk` skips those that have gone.
        folders = (Path(folder) for folder, _, _ in os.walk(self.home))
        for log in (folder for folder in folders if folder.match(f"state/{RUN}/log")):
            self.witness = Witness(store_at(str(log.parent)))
            return True
        return False

    # ------------------------------------------------------------ what happens meanwhile

    def disturb(self) -> None:
        sites, witness = self.scenario.sites, self.witness
        on_time = [site.name for site in sites if not site.is_late]
        self.wait("the first merges", lambda: all(map(witness.lives_of, on_time)))
        if self.scenario.has_two_mergers:
            assert len(mergers_of(witness.syncer_pid)) == 2
        if len(on_time) < len(sites):
            self._let_it_run()
            (self.home / "late").touch()
            self.wait("the late sites", lambda: all(witness.lives_of(site.name) for site in sites))
        for victim in self.scenario.kills:
            self._let_it_run()
            self._kill_and_await(victim)
        (self.home / "brake").unlink()

    def _let_it_run(self) -> None:
        """On a busy machine the witness lags, so the sites have to brake by themselves in time."""
        self._calm_until += CALM_SHARE
        (self.home / "brake").write_text(str(self._calm_until))
        goal = len(self.witness.bit_sums) + CALM_MERGES
        self.wait("some merges", lambda: len(self.witness.bit_sums) >= goal)
        (self.home / "brake").write_text("")

    def _kill_and_await(self, victim: str) -> None:
        witness = self.witness
        if victim in (SYNCER, MERGER):
            epoch, pid = witness.epoch, witness.syncer_pid
            os.kill(pid if victim == SYNCER else mergers_of(pid)[-1], signal.SIGKILL)
            self.wait("new merges", lambda: witness.epoch_of_last_merge > epoch)
        else:
            lives = witness.lives_of(victim)
            pids = [pid for pid, install in self.installs() if install.site == victim]
            os.kill(max(pid for pid in pids if Path(f"/proc/{pid}").exists()), signal.SIGKILL)
            self.wait(f"{victim}'s return", lambda: witness.lives_of(victim) != lives)

    def installs(self) -> list[tuple[int, Install]]:
        """What each process has installed so far, with its ID."""
        found = []
        for file in (self.home / "installs").iterdir():
            whole_lines = file.read_text().split("\n")[:-1]
            found += [(int(file.name), Install(**json.loads(line))) for line in whole_lines]
        return found

    def wait(self, what: str, is_there: Callable[..., object]) -> None:
        until_s = time.monotonic() + LIMIT_S
        while True:
            codes = [process.poll() for process in self._running]
            if hasattr(self, "witness"):
                self.witness.catch_up()
            if is_there():
                return
            assert not any(codes) and None in codes, f"exit codes {codes} before {what}"
            assert time.monotonic() < until_s, f"timed out waiting for {what}"
            time.sleep(0.1)

    # ------------------------------------------------------------ processes

    def _start(
        self, name: str, *words: str, env: dict[str, str] | None = None
    ) -> subprocess.Popen[bytes]:
        variables = {**os.environ, "PATH": self._path, **self._variables(), **(env or {})}
        log = self.home / "logs" / name
        with log.with_suffix(".out").open("a") as out, log.with_suffix(".err").open("a") as err:
            process = subprocess.Popen(
                [f"{self._programs}/atoll", *words],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                cwd=self.home / "work",
                env=variables,
            )
        self._running.append(process)
        return process

    def _finish(self, *words: str) -> None:
        assert self._start(words[0], *words).wait(LIMIT_S) == 0, f"atoll {words[0]} has failed"
        self._running.pop()

    def _keep_logs(self) -> None:
        """`atoll down` deletes them."""
        here, remote = (
            self.home.glob("work/.atoll/runs/*/logs/*"),
            self.home.glob("boxes/*/.*/*/*/log"),
        )
        for log in (*here, *remote):
            shutil.copy(log, self.home / "logs" / f"{log.parent.name}-{log.name}")

    def _clean_up(self) -> None:
        self._keep_logs()
        for process in self._running:
            process.terminate()
        for process in self._running:
            with suppress(subprocess.TimeoutExpired):
                process.wait(60)
            process.kill()
        if (self.home / "work/.atoll/runs" / RUN / "up").exists():
            self._start("down", "down", RUN, "--discard").wait(LIMIT_S)
        for log in sorted((self.home / "logs").iterdir()):
            print(f"======== {log.name}\n{log.read_text(errors='replace')[-6000:]}")


def mergers_of(syncer_pid: int) -> list[int]:
    """A syncer's only children are its mergers."""
    lists = Path(f"/proc/{syncer_pid}/task").glob("*/children")
    return [int(pid) for children in lists for pid in children.read_text().split()]
