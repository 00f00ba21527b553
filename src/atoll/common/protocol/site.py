"""What a training process learns from its environment, and what it tells `atoll run`.

`ATOLL_INVITE` and `ATOLL_NAME` say which run to join and as whom, so that a script needs neither.

`atoll run` also names a file of events. Launchers such as torchrun stand between it and the
learner, and lose both exit codes and signals, so the two use this file instead:

* A process appends a line when it joins or leaves, and one with its outcome (`core/outcomes.py`).
* `atoll run` holds a lock on the file. When the lock is free, because `atoll run` was told to stop
  or has died, every learner leaves.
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

from atoll.core.advice import BY_HAND, PYTHON, UP, Audience
from atoll.core.outcomes import Refused, RunEnded, SentHome, SiteOutcome
from atoll.core.reasons import Reason
from atoll.threads import exit_on_crash, new_thread

INVITE, NAME, CHECKPOINT = "ATOLL_INVITE", "ATOLL_NAME", "ATOLL_CHECKPOINT"
EVENTS, LEAVE_S = "ATOLL_EVENTS", "ATOLL_LEAVE_S"
RUN_ID, CURVE = "ATOLL_RUN_ID", "ATOLL_CURVE"
"""Set by `atoll run` only. The curve is a name for this site in this run, for loggers."""
UNDER_UP = "ATOLL_UNDER_UP"
SEED = "ATOLL_SEED"
"""Set by `atoll run`: what Python, NumPy and torch are seeded with when a command starts."""
DATA_SOURCE = "ATOLL_DATA_SOURCE"
"""Set by the hooks of `atoll run`, for `Data.source`."""
COMMAND, MARKS = "ATOLL_COMMAND", "ATOLL_MARKS"
"""The command's words as JSON, and what its marks have divided (`core/placeholders.py`)."""
CLAIMS, KEEPS_OFF_HUB = "ATOLL_CLAIMS", "ATOLL_KEEPS_OFF_HUB"
"""Set under `atoll up` for some sites, see `learner/adapter/own_files.py`."""
MUST_TRAIN = "ATOLL_MUST_TRAIN"
"""Set by `atoll up --continue` on a run that has ended, in case the new config isn't longer."""
WAIT_FOR_OPTIMIZER = "ATOLL_WAIT_FOR_OPTIMIZER"
"""Set by `--wait-for-optimizer`, see `learner/unedited/no_optimizer.py`."""
PLACEMENT = "ATOLL_PLACEMENT"
"""Set for a syncer that `atoll up` has started, see `SyncerOptions.placement`."""
MISTAKE, TOLD_TO_STOP = 2, 75
"""Exit codes. Schedulers know 75 as "try again later"."""
PROBE_FAILED = 69
"""The exit code of `atoll part --probe` if the site can't reach the syncer."""

Kind = Literal[
    "python",  # a Python process has started
    "joining",
    "joined",
    "stepped",  # it has taken its first step
    "trained",  # it has taken some steps, and the run has begun to merge them, or is away
    "warning",
    "needs",  # it was told to leave, and needs so many seconds for that
    "left",
    "outcome",  # see `report`
    "best",  # the trainer's best checkpoint, as `score path`. A lower score is better
    "shown",  # a metric of the final model, as `name=value`, which came too late for the learner
]
SECOND_TRAINING = (
    "the command started a second training after the run was over. A run trains one model once: "
    "give each training its own run, and its own `atoll run`"
)

_has_left = threading.Event()
_leaving_times_s: list[Callable[[], float]] = []


class SiteEvent(NamedTuple):
    """A line in the file of events."""

    kind: Kind
    pid: int
    text: str

    @property
    def outcome(self) -> SiteOutcome | None:
        """What `report` has written, if this is such a line."""
        if self.kind != "outcome":
            return None
        name, fields = json.loads(self.text)
        kinds = {kind.__name__: kind for kind in get_args(SiteOutcome)}
        outcome: SiteOutcome = kinds[name](**fields)
        return outcome


def is_supervised() -> bool:
    """Whether `atoll run` started this process."""
    return EVENTS in os.environ


def is_under_up() -> bool:
    """Whether `atoll up` started this site. Then the run ends when all commands have finished."""
    return UNDER_UP in os.environ


def audience() -> Audience:
    """Who reads this process's messages. `atoll up` tells both its sites and its syncer."""
    if is_under_up():
        return UP
    return BY_HAND if is_supervised() else PYTHON


def tell(kind: Kind, text: str = "") -> None:
    """Tell `atoll run` what has happened, if it started this process."""
    if not is_supervised():
        return
    if kind == "left":
        _has_left.set()
        _leaving_times_s.clear()  # it would keep the model in memory
    elif kind == "joining":
        _has_left.clear()
        new_thread("run", _leave_when_told, on_crash=exit_on_crash).start()
    with suppress(OSError), Path(os.environ[EVENTS]).open("a", encoding="utf-8") as file:
        file.write(json.dumps(SiteEvent(kind, os.getpid(), text)) + "\n")


def text_of(outcome: SiteOutcome) -> str:
    """An outcome as the text of an event."""
    return json.dumps([type(outcome).__name__, asdict(outcome)])


def report(outcome: SiteOutcome) -> None:
    """Tell `atoll run` how this process ends."""
    tell("outcome", text_of(outcome))


def allow_for_leaving(needed_s: Callable[[], float]) -> None:
    """Say how long this process needs to leave. That depends on its steps and its link."""
    if is_supervised():
        _leaving_times_s[:] = [needed_s]


def refuse(why: str) -> NoReturn:
    """End this process because of a mistake that a restart won't cure."""
    _exit_with(Refused(why))


def go_home(reason: Reason) -> NoReturn:
    """End this process without its script's last lines, because the run has sent it home."""
    _exit_with(SentHome(str(reason), reason.encoded_problem))


def _exit_with(outcome: Refused | SentHome) -> NoReturn:
    report(outcome)
    print(f"atoll: {outcome.why}", file=sys.stderr, flush=True)
    raise SystemExit(MISTAKE)  # `except Exception` must not let the script go on


def refuse_second_training() -> None:
    """End this process if the command has already seen its run end."""
    events = events_in(Path(os.environ[EVENTS])) if is_supervised() else []
    if any(event.outcome == RunEnded() for event in events):
        refuse(SECOND_TRAINING)


def events_in(path: Path) -> list[SiteEvent]:
    """The events so far. A line that is still being written is left out."""
    try:
        lines = path.read_text(encoding="utf-8").split("\n")[:-1]
    except OSError:
        return []
    return [SiteEvent(*json.loads(line)) for line in lines]


def _leave_when_told() -> None:
    try:
        with Path(os.environ[EVENTS]).open(encoding="utf-8") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
    except OSError:  # the command started this process on another machine
        return
    if not _has_left.is_set():
        limit_s = max([float(os.environ[LEAVE_S]), *(needed_s() for needed_s in _leaving_times_s)])
        tell("needs", str(limit_s))
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(limit_s)
        os._exit(TOLD_TO_STOP)  # it hangs, perhaps waiting for a process that is gone
