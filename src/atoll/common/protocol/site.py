"""How `atoll run` and the training processes that it starts communicate.

`atoll run -- COMMAND` supervises one site's training command, and restarts it after a crash.
`atoll up` does the same at every site. A launcher such as torchrun may stand between the supervisor
and the training process, and loses both exit codes and signals. So they use three channels:

1. **Environment variables** configure the process. They are listed below.
2. **The events file** carries reports to the supervisor. Each process appends a line for every
   milestone (`tell_supervisor`), and one that says how it ends (`report`).
3. **A lock on the events file** is the stop signal. The supervisor holds the lock, and releases it
   when it is told to stop, or dies. Every learner then leaves the run.

A script that is started without `atoll run` has no events file, so it reports nothing.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Literal, NamedTuple, NoReturn, get_args

from atoll.core.explain import BY_HAND, PYTHON, UP, Audience
from atoll.core.outcomes import Refused, RunEnded, SentHome, SiteOutcome
from atoll.core.reasons import Reason
from atoll.threads import exit_on_crash, new_thread

# ------------------------------------------------------------ variables that users may set
# `atoll run` takes these as the defaults of its options, and sets them for its command
# (`launcher/node/site_program.py`). The learner reads them, so a script needs no arguments.

INVITE = "ATOLL_INVITE"
"""The run to join: the path of its invite, or its bucket."""
NAME = "ATOLL_NAME"
"""The site's name in the run."""
CHECKPOINT = "ATOLL_CHECKPOINT"
"""The folder in which the site keeps its copy of the model, for restarts."""

# ------------------------------------------------------------ variables that `atoll run` sets

EVENTS = "ATOLL_EVENTS"
"""The path of the events file. Set by `launcher/node/running_command.py`, and read here."""
LEAVE_S = "ATOLL_LEAVE_S"
"""How many seconds a process gets to leave the run. Set and read along with `EVENTS`."""
SEED = "ATOLL_SEED"
"""The seed for Python, NumPy and torch, so that all sites split their data in the same way. Read by
`learner/unedited/boot/sitecustomize.py` when Python starts.
"""
LAST_ARGUMENT = "ATOLL_LAST_ARGUMENT"
"""Set by `sitecustomize.py` in a seeded process. Only a child with this argument is seeded too."""
RUN_ID = "ATOLL_RUN_ID"
"""The run's ID, for the user's command. Atoll doesn't read it."""
CURVE = "ATOLL_CURVE"
"""A name for this site in this run. `learner/unedited/hooks.py` gives it to the trainer's loggers,
so that a restart continues the same curve.
"""
COMMAND = "ATOLL_COMMAND"
"""The command's words as JSON. `learner/adapter/command_advice.py` quotes them."""
MARKS = "ATOLL_MARKS"
"""How the command's placeholders, such as `{batch:8}`, were filled in (`core/placeholders.py`).
Read by the adapter.
"""
WAIT_FOR_OPTIMIZER = "ATOLL_WAIT_FOR_OPTIMIZER"
"""Set by `--wait-for-optimizer`. Then `learner/unedited/hooks.py` doesn't stop a command that seems
to train without a torch optimizer.
"""
DATA_SOURCE = "ATOLL_DATA_SOURCE"
"""A digest of the script's arguments that name its data. Set inside the training process by
`learner/unedited/hooks.py`, and read by the adapter as the default of `Data.source`.
"""

# ------------------------------------------------------------ variables that only `atoll up` sets

UNDER_UP = "ATOLL_UNDER_UP"
"""Set for everything that `atoll up` starts. Read by `is_under_up`."""
CLAIMS = "ATOLL_CLAIMS"
"""For sites on the user's own machine: a folder that records which site uses which output folder.
Read in `learner/adapter/`, so that these sites don't overwrite each other's results.
"""
KEEPS_OFF_HUB = "ATOLL_KEEPS_OFF_HUB"
"""Set for all sites but the first. `learner/adapter/hub_pushes.py` then disables `push_to_hub`."""
MUST_TRAIN = "ATOLL_MUST_TRAIN"
"""Set by `atoll up --continue` if the run had ended. If the new config doesn't make the run longer,
joining then fails, so that the script doesn't overwrite its earlier results.
"""
OWN_PACKAGES = "ATOLL_OWN_PACKAGES"
"""A folder with packages that only Atoll's own processes may import (`launcher/node/bring.py`). The
supervisor takes it off the `PYTHONPATH` of its command.
"""
PLACEMENT = "ATOLL_PLACEMENT"
"""For the syncer: identifies where `atoll up` has started it. `atoll syncer` reads it into
`SyncerOptions.placement`.
"""

# ------------------------------------------------------------ exit codes

MISTAKE = 2
"""The user has to fix something, so a restart won't help."""
TOLD_TO_STOP = 75
"""The process was stopped from outside. Schedulers know 75 as "try again later"."""
PROBE_FAILED = 69
"""The exit code of `atoll part --probe` if the site can't reach the syncer."""

# ------------------------------------------------------------ the events file

Kind = Literal[
    # A process's milestones, in order. The supervisor uses them to tell how far an attempt got, and
    # whether to restart it (`launcher/node/endings.py`).
    "python",  # a Python interpreter has started
    "joining",  # the learner is about to connect to the syncer
    "joined",  # the run has admitted the learner
    "stepped",  # the learner has taken its first step
    "trained",  # it has taken some steps, and merging has begun (or the syncer is unreachable)
    "left",  # the learner has left the run
    # How a process ends.
    "needs",  # it was told to leave, and needs `text` seconds for that
    "outcome",  # why it exits: a `SiteOutcome` (`core/outcomes.py`), written by `report`
    # Information that the supervisor passes on to the user.
    "warning",  # a warning that the process has logged
    "best",  # the trainer's best checkpoint, as `score path`. A lower score is better
    "shown",  # a metric of the final model, as `name=value`, reported after training had ended
]
"""The kinds of events. The training process writes them all, and the supervisor reads them."""
SECOND_TRAINING = (
    "the command started a second training after the run was over. A run trains one model once: "
    "give each training its own run, and its own `atoll run`"
)

_has_left = threading.Event()
"""Set once this process's learner has left the run, so that the stop signal no longer applies."""
_leaving_estimators: list[Callable[[], float]] = []
"""The function from the last call of `allow_for_leaving`, if any. Never more than one."""


class SiteEvent(NamedTuple):
    """One line in the events file: what has happened in the process `pid`, and any details."""

    kind: Kind
    pid: int
    text: str

    @property
    def outcome(self) -> SiteOutcome | None:
        """The outcome that `report` has written; None if this event is of another kind."""
        if self.kind != "outcome":
            return None
        class_name, fields = json.loads(self.text)  # as encoded by `text_of`
        classes = {cls.__name__: cls for cls in get_args(SiteOutcome)}
        outcome: SiteOutcome = classes[class_name](**fields)
        return outcome


def is_supervised() -> bool:
    """Whether `atoll run` or `atoll up` started this process, directly or through a launcher."""
    return EVENTS in os.environ


def is_under_up() -> bool:
    """Whether `atoll up` started this site. Then the run ends when all commands have finished."""
    return UNDER_UP in os.environ


def audience() -> Audience:
    """Who reads this process's messages, so that advice can name the right command or option.

    That is a user of `atoll up` (`UP`, for both its sites and its syncer), of `atoll run`
    (`BY_HAND`), or of the Python API (`PYTHON`).
    """
    if is_under_up():
        return UP
    return BY_HAND if is_supervised() else PYTHON


def tell_supervisor(kind: Kind, text: str = "") -> None:
    """Append an event to the events file. Does nothing if this process has no supervisor.

    "joining" also starts the thread that makes this process leave when the supervisor stops.
    After "left", that thread no longer stops the process.
    """
    if not is_supervised():
        return
    if kind == "left":
        _has_left.set()
        _leaving_estimators.clear()  # the callback would keep the model in memory
    elif kind == "joining":
        _has_left.clear()
        new_thread("run", _leave_when_told, on_crash=exit_on_crash).start()
    with suppress(OSError), Path(os.environ[EVENTS]).open("a", encoding="utf-8") as file:
        file.write(json.dumps(SiteEvent(kind, os.getpid(), text)) + "\n")


def text_of(outcome: SiteOutcome) -> str:
    """Encode an outcome as the text of an "outcome" event."""
    return json.dumps([type(outcome).__name__, asdict(outcome)])


def report(outcome: SiteOutcome) -> None:
    """Tell `atoll run` how this process ends."""
    tell_supervisor("outcome", text_of(outcome))


def allow_for_leaving(needed_s: Callable[[], float]) -> None:
    """Register a function that estimates how many seconds this process needs to leave the run.

    The time depends on the process's steps and link. After a stop signal, the process gets that
    long, or `LEAVE_S` if that is longer.
    """
    if is_supervised():
        _leaving_estimators[:] = [needed_s]


def refuse(why: str) -> NoReturn:
    """Exit with this message, because of a user's mistake that a restart won't fix."""
    _exit_with(Refused(why))


def go_home(reason: Reason) -> NoReturn:
    """Exit with this reason, because the run is suspended or has stopped this site.

    The rest of the user's script doesn't run, so it can't save an unfinished model as the result.
    """
    _exit_with(SentHome(str(reason), reason.encoded_problem))


def _exit_with(outcome: Refused | SentHome) -> NoReturn:
    report(outcome)
    print(f"atoll: {outcome.why}", file=sys.stderr, flush=True)
    raise SystemExit(MISTAKE)  # `except Exception` must not let the script go on


def refuse_second_training() -> None:
    """Exit if the command starts to train again after one of its processes has seen the run end."""
    events = events_in(Path(os.environ[EVENTS])) if is_supervised() else []
    if any(event.outcome == RunEnded() for event in events):
        refuse(SECOND_TRAINING)


def events_in(path: Path) -> list[SiteEvent]:
    """Read all events in an events file. A line that is still being written is left out."""
    try:
        lines = path.read_text(encoding="utf-8").split("\n")[:-1]
    except OSError:
        return []
    return [SiteEvent(*json.loads(line)) for line in lines]


def _leave_when_told() -> None:
    """Wait until the supervisor releases its lock, and then stop this process.

    SIGTERM makes the learner leave in order. If that takes too long, the process exits by force.
    """
    try:
        with Path(os.environ[EVENTS]).open(encoding="utf-8") as file:
            fcntl.flock(file, fcntl.LOCK_SH)  # blocks while the supervisor holds the lock
    except OSError:  # the command started this process on another machine
        return
    if not _has_left.is_set():
        least_s = float(os.environ[LEAVE_S])
        limit_s = max([least_s, *(estimate_s() for estimate_s in _leaving_estimators)])
        tell_supervisor("needs", str(limit_s))
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(limit_s)
        os._exit(TOLD_TO_STOP)  # the process hangs, perhaps waiting for a peer that is gone
