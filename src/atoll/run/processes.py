"""Runs a syncer and learners on this machine, for `atoll train`.

`LocalRun` starts the processes, restarts those that have died, and stops all of them at the end. A
restarted learner joins again under its old name. `Progress.incidents` lists what happened.

`Session` wraps a `LocalRun`. It measures the held-out loss of the merged model, can kill learners
on purpose, and writes the final report.
"""

from __future__ import annotations

import json
import logging
import math
import sys
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from multiprocessing.connection import wait
from typing import TYPE_CHECKING, Any

from atoll.access.invite import read_invite
from atoll.links import LinkError
from atoll.run.child import Child
from atoll.run.report import KILL, Fault, Report, build_report, heal
from atoll.run.run_file import RunFile
from atoll.run.run_folder import RunFolder
from atoll.run.watcher import fetch_status, page_address, tell_evaluation
from atoll.run_log.reader import blobs_of
from atoll.syncer.health import DEGRADED, HEALTHY, STOPPED
from atoll.syncer.standby import OVER, WAIT, OwnerWatch
from atoll.tape.read import read_tapes

if TYPE_CHECKING:
    from atoll.run.held_out_loss import PublishedLoss

START_S = 60.0
"""How long a starting syncer may go without a sign of life."""
STOP_S = 20.0
FENCED = 3
"""A syncer exits with this status if another one has taken over the run."""
SHOWN_EVENTS = ("healed", HEALTHY, DEGRADED, STOPPED)
"""The syncer's events that become incidents. Deaths aren't included: we see those ourselves."""

log = logging.getLogger("atoll.run")


class LaunchError(ValueError):
    """A process can't be started, or keeps failing. The message names its log."""


@dataclass(frozen=True, slots=True)
class Incident:
    """Something that happened to a process."""

    at_s: float
    name: str
    what: str


@dataclass(slots=True)
class Progress:
    """The state of a run, for display."""

    doing: str = ""
    """The current startup stage. It is shown until the syncer answers."""
    status: dict[str, Any] = field(default_factory=dict)
    running: int = 0
    loss: float = math.nan
    """The held-out loss of the merged model, when last measured."""
    incidents: list[Incident] = field(default_factory=list)

    @property
    def phase(self) -> str:
        """The run's phase."""
        return str(self.status.get("phase", "starting"))

    @property
    def trained(self) -> int:
        """How many tokens all learners have trained on."""
        return int(self.status.get("trained", 0))

    @property
    def health(self) -> dict[str, Any]:
        """The run's health, from the syncer's status. Empty at the beginning."""
        health: dict[str, Any] = self.status.get("health", {})
        return health

    @property
    def share(self) -> float:
        """The share of the budget merged so far."""
        return float(self.health.get("progress", 0.0))


class LocalRun:
    """The processes of a run. Call `start`, then `poll` until `is_over`, and always `stop`."""

    def __init__(self, folder: RunFolder, run_file: RunFile):
        self.folder = folder
        self.run_file = run_file
        self.began_s = 0.0
        self.progress = Progress(doing="starting the syncer and the learners")
        command = [sys.executable, "-m", "atoll", "syncer", str(folder.run_file)]
        self.syncer = Child("syncer", [*command, "--watch-stdin", "--json"], folder.log("syncer"))
        self._last_event_at = time.time()
        threads = run_file.local.threads
        names = [f"island-{number}" for number in range(run_file.local.learners)]
        self.learners = {
            name: Child(name, self._learner_command(name), folder.log(name), threads)
            for name in names
        }

    # ------------------------------------------------------------ start and stop

    def start(self) -> None:
        """Start the syncer, wait until it is listening, then start the learners."""
        self.began_s = time.monotonic()
        self._start_syncer()
        self.say("run", f"can be viewed at {page_address(read_invite(self.folder.invite))}")
        for child in self.learners.values():
            child.start()

    def stop(self) -> None:
        """Stop the learners, then the syncer."""
        for child in self.learners.values():
            child.ask_to_stop()
        for child in self.learners.values():
            child.stop(STOP_S)
        self.syncer.stop(STOP_S)

    def _start_syncer(self) -> None:
        watch = self._owner_watch()
        watch.look()
        self.syncer.start(has_stdout=True)
        process = self.syncer.process
        assert process is not None and process.stdout is not None
        # Reading a large run takes a while. Keep waiting while the syncer is writing to the log.
        while not (ready := wait([process.stdout.fileno()], START_S)):
            turn = watch.look()
            if turn.do != WAIT or not turn.entry:
                break
            seconds = time.monotonic() - self.began_s
            what = f"is still reading the run {seconds:.0f} s after starting; waiting for it"
            self.say("syncer", what)
            log.warning("the syncer %s", what)  # incidents aren't shown until it is listening
        answer = json.loads(process.stdout.readline() or b"{}") if ready else {}
        if answer.get("event") != "ready":
            process.kill()
            process.wait()
            why = answer.get("error", {}).get("message") or self.syncer.last_error()
            raise LaunchError(f"the syncer didn't start: {why} (see {self.syncer.log})")

    def _owner_watch(self) -> OwnerWatch:
        return OwnerWatch(blobs_of(self.folder.state, self.run_file.name))

    # ------------------------------------------------------------ watch and restart

    def poll(self) -> Progress:
        """Restart processes that have died, and read the syncer's status."""
        for child in (self.syncer, *self.learners.values()):
            self._restart_if_dead(child)
        if status := self._status():
            self.progress.status = status
            self._say_new_events()
        self.progress.running = sum(child.is_running for child in self.learners.values())
        return self.progress

    @property
    def is_over(self) -> bool:
        """Whether the run has ended, and all learners have exited."""
        return all(child.ended_well for child in self.learners.values())

    def say(self, name: str, what: str) -> None:
        """Add an incident."""
        self.progress.incidents.append(Incident(time.monotonic() - self.began_s, name, what))

    def _restart_if_dead(self, child: Child) -> None:
        status = child.died()
        if status == 0:
            # A clean exit before the run's end means that someone stopped it, so we restart it.
            child.ended_well = self._has_ended()
        if status is not None and not child.ended_well:
            self._say_death(child, status)
        due = child.process is None and not child.ended_well and child.starts > 0
        if not due or time.monotonic() < child.again_at_s:
            return
        child.start()  # no need to wait for a syncer: the learners reconnect by themselves
        self.say(child.name, "was restarted")

    def _say_death(self, child: Child, status: int) -> None:
        """Add an incident for a process that has died. Raises LaunchError if we give up on it."""
        how = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
        hopeless = child.why_give_up(self.run_file.local.restarts)
        if child is self.syncer and status == FENCED:
            hopeless = f"another process has taken over this run: {child.last_error()}"
        if hopeless:
            self.say(child.name, how)
            raise LaunchError(hopeless)
        pause_s = max(0.0, child.again_at_s - time.monotonic())
        when = f" in {pause_s:.1f} s" if pause_s > 0.1 else ""
        self.say(child.name, f"{how}; restarting it{when}")

    def _say_new_events(self) -> None:
        """Add the syncer's new events: changes in the run's health, and learners that recovered."""
        for at, kind, who, what in self.progress.status["events"]:
            if at > self._last_event_at and kind in SHOWN_EVENTS:
                self.say(who or "run", what)
            self._last_event_at = max(self._last_event_at, at)

    def _has_ended(self) -> bool:
        """Whether the run has ended. Checks the syncer's status first, then the log."""
        return self._status().get("phase") == "ended" or self._owner_watch().look().do == OVER

    def _status(self) -> dict[str, Any]:
        return fetch_status(read_invite(self.folder.invite)) if self.syncer.is_running else {}

    # ------------------------------------------------------------ commands

    def _learner_command(self, name: str) -> list[str]:
        folder = self.folder
        command = [sys.executable, "-m", "atoll", "learner", "--watch-stdin"]
        command += ["--invite", str(folder.invite_for(name)), "--name", name]
        command += ["--leave-s", str(STOP_S - 2.0), "--checkpoint", str(folder.optimizer(name))]
        command += ["--metrics", str(folder.metrics(name)), "--tapes", str(folder.tapes)]
        data = self.run_file.train.data
        if data.kind != "stdlib":  # learners ignore the run file's path, so pass it explicitly
            command += ["--data", data.path]
        return command


# ---------------------------------------------------------------- from start to report


POLL_S = 0.25
EXIT_S = 60.0
"""How long the learners get to exit after the run has ended."""


@dataclass(slots=True)
class Session:
    """A run on this machine. `disturb` is called several times a second, and may kill processes."""

    folder: RunFolder
    run_file: RunFile
    disturb: Callable[[Session], None] = lambda _: None
    faults: list[Fault] = field(default_factory=list)
    """The injected faults."""
    local: LocalRun = field(init=False)
    published: PublishedLoss = field(init=False)

    def __post_init__(self) -> None:
        self.local = LocalRun(self.folder, self.run_file)

    def run(self) -> Generator[Progress, None, None]:
        """Start everything, and yield the progress until all learners have exited."""
        yield Progress(doing="importing torch")
        from atoll.run.held_out_loss import PublishedLoss

        self.published = PublishedLoss(self.folder, self.run_file)
        yield self.local.progress
        try:
            self.local.start()
            yield from self._watch()
        finally:
            try:
                self.local.stop()
            finally:
                self.published.close()

    def kill(self, learner: str) -> None:
        """Kill a learner, as if its machine had failed."""
        at_s = round(time.monotonic() - self.local.began_s, 2)
        self.faults.append(Fault(learner, KILL, at_s, at_s))
        self.local.learners[learner].kill()
        self.local.say(learner, "was killed on purpose (SIGKILL)")

    def report(self) -> Report:
        """Write the report. Call it after `run`."""
        if self.faults:
            heal(self.faults, read_tapes(self.folder.tapes), self.local.began_s)
        report = build_report(self.folder, self.run_file, self.published, self.faults)
        report.write(self.folder.report)
        return report

    # ------------------------------------------------------------ helpers

    def _watch(self) -> Generator[Progress, None, None]:
        over_by_s = math.inf
        look_at_s = time.monotonic() + self.run_file.local.evaluate_every_s
        while not self.local.is_over and time.monotonic() < over_by_s:
            progress = self.local.poll()
            now_s = time.monotonic()
            if progress.phase == "ended" and over_by_s == math.inf:
                over_by_s = now_s + EXIT_S
                self.look(progress)
            elif progress.trained and now_s >= look_at_s:
                look_at_s = now_s + self.run_file.local.evaluate_every_s
                self.look(progress)
            self.disturb(self)
            yield progress
            time.sleep(POLL_S)

    def look(self, progress: Progress) -> None:
        """Measure the loss of the merged model, and show it on the run's page."""
        seconds = time.monotonic() - self.local.began_s
        try:
            loss = self.published.measure(progress.trained, seconds)
        except LinkError as error:
            self.local.say("follower", f"can't download the model to measure its loss: {error}")
            return
        if not math.isnan(loss):
            progress.loss = loss
            tell_evaluation(read_invite(self.folder.invite), loss)
