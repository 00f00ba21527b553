"""Runs a site's command until the run is over: restarts it, stops it, and says why it ended.

    exit code   meaning                                    what a scheduler should do
    0           the run or this site's work is over        nothing
    2           a mistake that a restart won't cure        tell somebody
    75          it was told to stop, and has left          start it again later
    1           it keeps failing, but may work later       start it again, perhaps elsewhere

The command's own exit code says little: torchrun turns every code into 1, and a script that never
joined exits with 0. So the decision rests on what its processes report (`control/access/site.py`).
"""

from __future__ import annotations

import fcntl
import logging
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from atoll.control.access import site
from atoll.control.access.invite import Invite
from atoll.core.reasons import ENDED
from atoll.core.syncer.state import FINISHING
from atoll.launch.node_state import StateFile
from atoll.observe.page.history import HELD_OUT
from atoll.observe.status import load_status
from atoll.run.watcher import announce_final_loss, fetch_status, tell_done, tell_final_loss
from atoll.store import StoreError
from atoll.store.places import store_at

HEALTHY_S = 60.0
"""A command that has trained for this long works, whatever ends it later."""
FIRST_TRIES, MAX_TRIES = 3, 10
"""How often in a row a command may fail if it has never worked, and otherwise."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 1.0, 60.0
REMIND_S = 45.0
"""When to say that the command hasn't joined yet. The interval then doubles."""
EXIT_S = 3.0
"""How long the command's processes get to exit, once no learner is left among them."""
LOOK_S = 0.1
WARNINGS_S, MOST_WARNINGS = 2.0, 20
"""How often to look for new warnings while the command trains, and how many to pass on."""
NO_PYTHON = (
    "no Python process has loaded Atoll's hook. The command has to pass on the environment, so "
    "put `atoll run` inside docker, ssh, sudo or srun, and don't use `python -I` or `-E`"
)
NO_TRAINING = "it hasn't started a Trainer or taken a step with a torch optimizer"
OVER_ALREADY = "the run is over, and its syncer has exited: `atoll export` saves the model"
MAY_BE_OVER = "If the run has ended meanwhile, there is nothing left to do for this site"

log = logging.getLogger("atoll.run")


@dataclass(frozen=True, slots=True)
class SiteCommand:
    """A command, and its part in a run. `place` is where `invite` was read from."""

    command: Sequence[str]
    invite: Invite
    place: str
    name: str
    checkpoint: Path
    leave_s: float
    start_s: float
    """How long the command may take to begin training; 0 means no limit."""
    keeps_stdout: bool
    """Whether the command's output goes to standard error instead."""
    healthy_s: float = HEALTHY_S
    may_finish: bool = False
    """Whether the command may end before the run. The last site to do so ends the run."""

    @property
    def over_file(self) -> Path:
        """Once the site has seen the run end, this file has the run's id."""
        return self.checkpoint.with_suffix(".over")

    def environment(self, events: Path) -> dict[str, str]:
        """The environment of the command."""
        paths = [str(Path(__file__).with_name("boot")), os.environ.get("PYTHONPATH", "")]
        curve = f"{self.name}-{self.invite.run_id[:12]}"
        # In Weights & Biases the sites form a group, and a restart continues the same curve.
        wandb = {
            "WANDB_RUN_GROUP": self.invite.run,
            "WANDB_NAME": self.name,
            "WANDB_RUN_ID": curve,
            "WANDB_RESUME": "allow",
        }
        return {
            **wandb,
            **os.environ,
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            site.INVITE: self.place,
            site.NAME: self.name,
            site.CHECKPOINT: str(self.checkpoint),
            site.EVENTS: str(events),
            site.LEAVE_S: str(self.leave_s),
            site.CURVE: curve,
        }


@dataclass(slots=True)
class Attempt:
    """What is known about one start of the command."""

    status: int | None = None
    """Its exit code, or minus the signal that killed it. None if we had to stop it."""
    events: list[site.SiteEvent] = field(default_factory=list)
    trained_s: float = 0.0

    def has(self, kind: site.Kind) -> bool:
        """Whether any process has reported this."""
        return any(each.kind == kind for each in self.events)

    def last(self, kind: site.Kind) -> str:
        """The text of such an event, unless a learner has joined after it."""
        found = [each for each in self.events if each.kind in (kind, "joined")]
        return found[-1].text if found else ""

    @property
    def has_learner(self) -> bool:
        """Whether a process has joined, and not left yet."""
        changes = (each for each in self.events if each.kind in ("joined", *site.LEAVING))
        latest = {each.pid: each.kind for each in changes}
        return "joined" in latest.values()

    @property
    def has_crashed(self) -> bool:
        """Whether it has failed by itself: not by a signal, or for lack of a syncer."""
        is_error = self.status is not None and self.status > 0 and self.status != site.TOLD_TO_STOP
        return is_error and not self.last("unreachable")

    @property
    def final_loss(self) -> float | None:
        """The first held-out loss after the run's end. A later one may be of another model."""
        shown = (each.text.rpartition("=") for each in self.events if each.kind == "shown")
        losses = (float(value) for name, _, value in shown if name in HELD_OUT)
        return next(filter(math.isfinite, losses), None)

    @property
    def why_not_joining(self) -> str:
        """Why no process has tried to join."""
        return NO_TRAINING if self.has("python") else NO_PYTHON


class Supervisor:
    """Call `run` in the main thread."""

    def __init__(self, me: SiteCommand, report: StateFile | None = None) -> None:
        self._site, self._report = me, report or StateFile()
        self._stop_by_s: float | None = None

    def run(self) -> tuple[int, str]:
        """Returns the exit code and its reason."""
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                signal.signal(number, self._on_signal)
        num_failures, has_worked = 0, False
        while self._stop_by_s is None:
            if self._was_over():
                return 0, OVER_ALREADY
            attempt = self._attempt()
            if attempt.has("over"):
                self._note_end(attempt)
            if verdict := self._verdict(attempt):
                return verdict
            is_healthy = attempt.trained_s >= self._site.healthy_s
            # A syncer that is away says nothing about the command.
            has_worked = has_worked or is_healthy or bool(attempt.last("unreachable"))
            num_failures = 1 if is_healthy else num_failures + 1
            why = attempt.last("unreachable") or f"the command {_how_it_ended(attempt.status)}"
            if num_failures >= (MAX_TRIES if has_worked else FIRST_TRIES):
                text = f"{why}, and has failed {num_failures} times in a row: see its output above"
                text += f". {MAY_BE_OVER}" if attempt.last("unreachable") else ""
                return (1 if has_worked else site.MISTAKE), text
            pause_s = min(LONGEST_PAUSE_S, FIRST_PAUSE_S * 2 ** (num_failures - 1))
            log.warning("%s; starting it again in %g s", why, pause_s)
            num_crashes = self._report.state.num_crashes + int(attempt.has_crashed)
            self._report.update(stage="restarting", why=why, num_crashes=num_crashes)
            until_s = time.monotonic() + pause_s
            while not self._is_stopping and time.monotonic() < until_s:
                time.sleep(LOOK_S)
        return site.TOLD_TO_STOP, "it was told to stop"

    @property
    def _is_stopping(self) -> bool:
        return self._stop_by_s is not None

    def _on_signal(self, number: int, _: object) -> None:
        """Schedulers repeat SIGTERM, so only a second Ctrl-C cuts leaving short."""
        if self._stop_by_s is None:
            self._stop_by_s = time.monotonic() + self._site.leave_s
        elif number == signal.SIGINT:
            self._stop_by_s = 0.0

    def _verdict(self, attempt: Attempt) -> tuple[int, str] | None:
        """The exit code and its reason, or None to start the command again."""
        if why := attempt.last("mistake"):
            return site.MISTAKE, why
        if attempt.has("over") and attempt.status == 0:
            return 0, "the run is over"
        if self._is_stopping:
            return site.TOLD_TO_STOP, "it was told to stop, and has left the run"
        ended = _how_it_ended(attempt.status)
        if attempt.has("over"):
            text = f"the run is over, but then the command {ended}: `atoll export` saves the model"
            return site.MISTAKE, text
        if attempt.status is None:
            text = f"the command hasn't joined within --start-s {self._site.start_s:g}"
            return site.MISTAKE, f"{text}: {attempt.why_not_joining}"
        if attempt.status == 0 and attempt.has("joined"):
            if self._site.may_finish and attempt.has("done"):
                tell_done(self._site.invite, self._site.name)
                return 0, "the command has finished. The run ends when all sites have"
            if self._ends_anyway():
                return 0, "the run is over"
            return site.MISTAKE, (
                "the command has finished, but the run isn't over. Let its loop run for longer "
                "than the run, or end the run with `atoll down`"
            )
        if attempt.status in (0, site.MISTAKE) and not attempt.has("joining"):
            text = f"the command {ended} without joining the run"
            return site.MISTAKE, text if attempt.status else f"{text}: {attempt.why_not_joining}"
        return None

    def _was_over(self) -> bool:
        """Whether the run is known to have ended, and no syncer is left to ask.

        While a syncer answers, the command starts: it gets the final model, or a larger budget.
        """
        me = self._site
        with suppress(OSError):
            if me.over_file.read_text() == me.invite.run_id:
                return not fetch_status(me.invite)
        with suppress(StoreError):
            if me.invite.store:  # it keeps the last status
                has_ended = load_status(store_at(me.invite.store)).get("phase") == ENDED
                return has_ended and not fetch_status(me.invite)
        return False

    def _note_end(self, attempt: Attempt) -> None:
        me = self._site
        with suppress(OSError):
            me.over_file.parent.mkdir(parents=True, exist_ok=True)
            me.over_file.write_text(me.invite.run_id)
        tell_final_loss(me.invite, me.name, attempt.final_loss)

    def _ends_anyway(self) -> bool:
        """Whether the work that the learner sent as it left completes the run."""
        until_s = time.monotonic() + EXIT_S
        while fetch_status(self._site.invite).get("phase") not in (FINISHING, ENDED):
            if time.monotonic() > until_s:
                return False
            time.sleep(5 * LOOK_S)
        return True

    def _attempt(self) -> Attempt:
        """Run the command once. None of its processes outlives this call for long."""
        attempt = Attempt()
        self._report.update(stage="starting")
        with tempfile.NamedTemporaryFile(prefix="atoll-run-") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            events = Path(file.name)
            # In a session of its own, so that Ctrl-C doesn't end a launcher before its learner.
            process = subprocess.Popen(
                self._site.command,
                env=self._site.environment(events),
                stdout=sys.stderr if self._site.keeps_stdout else None,
                start_new_session=True,
            )
            try:
                self._watch(process, events, attempt)
                fcntl.flock(file, fcntl.LOCK_UN)  # tells the learners to leave
                while self._stop_by_s is not None and time.monotonic() < self._stop_by_s:
                    attempt.events, attempt.status = site.events_in(events), process.poll()
                    is_saving = attempt.has("over") and attempt.status is None
                    if not attempt.has_learner and not is_saving:
                        break
                    time.sleep(LOOK_S)
            finally:
                _end(process)
            self._read(events, attempt)
        return attempt

    def _read(self, events: Path, attempt: Attempt) -> None:
        attempt.events = site.events_in(events)
        new = [event.text for event in attempt.events if event.kind == "warning"]
        warnings = tuple(dict.fromkeys([*self._report.state.warnings, *new]))
        self._report.update(warnings=warnings[:MOST_WARNINGS])
        if attempt.has("stepped"):
            self._report.update(has_stepped=True)

    def _watch(self, process: subprocess.Popen[bytes], events: Path, attempt: Attempt) -> None:
        """Wait until the command exits, has to be stopped, or takes too long to begin."""
        began_s, remind_s = time.monotonic(), REMIND_S
        joined_s, read_s = None, 0.0
        while not self._is_stopping and process.poll() is None:
            time.sleep(LOOK_S)
            took_s = time.monotonic() - began_s
            if joined_s is None or took_s > read_s + WARNINGS_S:
                self._read(events, attempt)
                read_s = took_s
            if joined_s is not None:
                attempt.trained_s = time.monotonic() - joined_s
            elif attempt.has("joined"):
                joined_s = time.monotonic()
                self._report.update(stage="running")
                log.info("the command has joined the run")  # some trainers hide the learner's log
                self._site.over_file.unlink(missing_ok=True)  # the budget may have been raised
                announce_final_loss(self._site.invite, self._site.name)
            elif attempt.has("joining"):
                continue  # the learner says what it is waiting for, and has its own limit
            elif 0 < self._site.start_s < took_s:
                return
            elif took_s > remind_s:
                remind_s *= 2
                text = "the command hasn't joined the run after %.0f s: %s"
                log.warning(text, took_s, attempt.why_not_joining)
        attempt.status = process.poll()


def _end(process: subprocess.Popen[bytes]) -> None:
    """End what is left of the command's processes."""
    with suppress(ProcessLookupError, PermissionError, subprocess.TimeoutExpired):
        os.killpg(process.pid, signal.SIGTERM)  # launchers pass this on to their own groups
        process.wait(EXIT_S)
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def _how_it_ended(status: int | None) -> str:
    if status is not None and status < 0:
        return f"was killed by signal {-status}"
    return f"exited with code {status}"
