"""Runs the checks of `atoll gpu-check`, with the commands that a user would type.

    probe       score the untrained model, and time a step to choose the run's length
    one device  `fine_tune.py` without Atoll
    doctor      `atoll doctor --device`, in two processes if there are two GPUs
    two sites   `fine_tune.py` under `atoll up`. The second site is killed once

Everything that uses a GPU runs in a child process, so that a crash there ends up in the report. All
files are in a temporary folder.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from importlib import resources
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from atoll.core.settings import SettingsError
from atoll.launcher.engines.gpus import CUDA, HIP

PACKAGES = ("torch", "transformers", "accelerate", "peft")
LEAST_GAIN = 0.9
"""The share of one device's improvement in held-out loss that two sites have to keep."""
LEAST_STEPS, LEAST_TRAIN_S, STARTS_PER_TRAINING = 60, 75, 6
"""Training alone takes at least this many steps, seconds, and times the script's startup time. So
the run still trains when the killed site is back, on a fast GPU as on a slow one."""
KILL_AT = 0.2
"""The share of the steps that the second site takes before it is killed."""
LIMIT_S = 1800
"""The time after which a command counts as hung."""
POLL_S, SAY_EVERY_S = 0.2, 20
SHOWN_LINES = 60
SCRIPT = (sys.executable, "fine_tune.py")
ATOLL = (sys.executable, "-m", "atoll")
VICTIM = "here-2"


@dataclass(frozen=True)
class Probe:
    """What `fine_tune.py probe` has found."""

    device: str
    gpus: list[str]
    """The names of the GPUs that the checks use: at most two."""
    runtime: str
    loss: float
    """The held-out loss of the untrained model."""
    start_s: float
    """The CPU time of the script's imports."""
    step_s: float


@dataclass(frozen=True)
class TrainingResult:
    """The result of one training."""

    loss: float
    train_s: float
    """The time from the first step to the final model, without the startup."""


@dataclass(frozen=True)
class FailedCheck:
    """A check that has failed, with the end of its command's output."""

    check: str
    output: str


@dataclass
class Results:
    """All that the checks have measured. A field stays None if its check didn't finish."""

    model: str
    probe: Probe | None = None
    steps: int | None = None
    has_doctor_passed: bool = False
    alone: TrainingResult | None = None
    pair: TrainingResult | None = None
    gain_kept: float | None = None
    back_after_s: float | None = None
    """The time from the kill to that site's next step."""
    failures: list[FailedCheck] = field(default_factory=list)

    @property
    def has_passed(self) -> bool:
        """Whether no check has failed."""
        return not self.failures


def run_checks(model: str, say: Callable[[str], None]) -> Results:
    """Run all checks that are possible here. `say` gets a line of progress now and then."""
    if missing := [name for name in PACKAGES if find_spec(name) is None]:
        raise SettingsError(
            f"the GPU check needs {', '.join(missing)}: install the `hf` extra, with "
            "`pip install '.[hf]'` in your clone of Atoll"
        )
    with TemporaryDirectory(prefix="atoll-gpu-check-") as folder:
        return _Checks(Path(folder), model, say).run()


class _CheckFailedError(Exception):
    """Ends one check. The message goes into the report."""


class _Checks:
    def __init__(self, folder: Path, model: str, say: Callable[[str], None]) -> None:
        self._folder, self._say = folder, say
        self._results = Results(Path(model).name if Path(model).is_dir() else model)
        self._model = str(Path(model).resolve()) if Path(model).is_dir() else model
        self._env = os.environ | {"HF_HUB_DISABLE_TELEMETRY": "1"}

    def run(self) -> Results:
        results = self._results
        shutil.copy(str(resources.files(__package__) / SCRIPT[1]), self._folder)
        self._attempt("loading the model, and timing a step", self._probe)
        if (probe := results.probe) is None:
            return results
        train_s = max(LEAST_TRAIN_S, STARTS_PER_TRAINING * probe.start_s)
        results.steps = steps = max(LEAST_STEPS, round(train_s / probe.step_s))
        train = (*SCRIPT, "train", self._model, str(steps))

        self._use_gpus(probe, 1)
        self._attempt("training on one device", lambda: self._train_alone(train))
        self._use_gpus(probe, 2)
        self._attempt("comparing the device with the CPU", lambda: self._run_doctor(probe))
        self._attempt(
            "training at two sites, of which one is killed",
            lambda: self._train_at_two_sites(train, kill_step=round(KILL_AT * steps)),
        )
        if results.alone and results.pair:
            results.gain_kept = (probe.loss - results.pair.loss) / (probe.loss - results.alone.loss)
            if not (results.alone.loss < probe.loss and results.gain_kept >= LEAST_GAIN):
                results.failures.append(FailedCheck("model quality", "the loss is too high"))
        return results

    def _attempt(self, check: str, run: Callable[[], None]) -> None:
        """Run a check. If it fails, note that, so that the next check still runs."""
        self._say(f"{check}...")
        try:
            run()
        except _CheckFailedError as error:
            self._results.failures.append(FailedCheck(check, str(error)))

    def _probe(self) -> None:
        self._run(*SCRIPT, "probe", self._model, "probe.json")
        self._results.probe = msgspec.json.decode(self._read("probe.json"), type=Probe)

    def _train_alone(self, train: tuple[str, ...]) -> None:
        self._run(*train)
        self._results.alone = TrainingResult(
            float(self._read("alone.loss")), self._train_s("alone")
        )

    def _run_doctor(self, probe: Probe) -> None:
        torchrun = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2")
        launcher = torchrun if len(probe.gpus) > 1 else ()
        self._run(sys.executable, *launcher, "-m", "atoll", "doctor", "--device", probe.device)
        self._results.has_doctor_passed = True

    def _train_at_two_sites(self, train: tuple[str, ...], kill_step: int) -> None:
        killed: list[tuple[int, float]] = []

        def kill_once() -> None:
            steps = self._steps_of(VICTIM)
            if len(steps) >= kill_step and not killed:
                self._say(f"  killing the site {VICTIM}")
                killed.append((steps[-1][0], time.monotonic()))
                os.kill(steps[-1][0], signal.SIGKILL)

        sites = ("--site=here", "--site=here")
        try:
            self._run(*ATOLL, "up", "--name=check", *sites, "--", *train, on_poll=kill_once)
            self._run(*ATOLL, "down", "check")
        finally:
            if (self._folder / ".atoll/runs/check").exists():  # after a failure, or Ctrl-C
                down = (*ATOLL, "down", "check", "--discard")
                subprocess.run(down, cwd=self._folder, capture_output=True, check=False)
        self._run(*SCRIPT, "score", self._model, "check-model")
        loss = float(self._read("check-model.loss"))
        self._results.pair = TrainingResult(loss, self._train_s("here", VICTIM))
        if not killed:
            raise _CheckFailedError(f"{VICTIM} took too few steps to be killed")
        ((killed_pid, killed_s),) = killed
        later = [at_s for pid, at_s in self._steps_of(VICTIM) if pid != killed_pid]
        if not later:
            raise _CheckFailedError(f"the run ended before {VICTIM} trained again")
        self._results.back_after_s = later[0] - killed_s

    def _use_gpus(self, probe: Probe, count: int) -> None:
        """Let the next commands see only the first of the GPUs that the user has selected."""
        if probe.device != "cuda":
            return
        variable = HIP if HIP in os.environ else CUDA
        selected = os.environ.get(variable, "0,1").split(",")
        self._env[variable] = ",".join(selected[: min(count, len(probe.gpus))])

    def _run(self, *command: str, on_poll: Callable[[], None] = lambda: None) -> None:
        """Run a command in the folder. If it fails, raise an error with the end of its output."""
        log, began_s = self._folder / "command.log", time.monotonic()
        say_at_s = SAY_EVERY_S
        with (
            log.open("w") as output,
            subprocess.Popen(
                command,
                cwd=self._folder,
                env=self._env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            ) as process,
        ):
            try:
                while process.poll() is None and time.monotonic() < began_s + LIMIT_S:
                    time.sleep(POLL_S)
                    on_poll()
                    if time.monotonic() > began_s + say_at_s:
                        self._say(f"  {say_at_s} s: {self._last_lines(1)[:100]}")
                        say_at_s += SAY_EVERY_S
                code = process.returncode
            finally:
                process.terminate()
        if code != 0:
            why = f"stopped after {LIMIT_S} s" if code is None else f"exit code {code}"
            raise _CheckFailedError(f"{self._last_lines(SHOWN_LINES)}\n{why}")

    def _last_lines(self, count: int) -> str:
        return "\n".join(self._read("command.log").strip().splitlines()[-count:])

    def _read(self, name: str) -> str:
        return (self._folder / name).read_text(errors="replace")

    def _steps_of(self, site: str) -> list[tuple[int, float]]:
        """The process ID and the time of each step that a site has logged so far."""
        if not (self._folder / f"{site}.steps").exists():
            return []
        *lines, _unfinished = self._read(f"{site}.steps").split("\n")
        return [(int(pid), float(at_s)) for pid, at_s in map(str.split, lines)]

    def _train_s(self, *sites: str) -> float:
        times_s = [at_s for site in sites for _, at_s in self._steps_of(site)]
        return max(times_s) - min(times_s)
