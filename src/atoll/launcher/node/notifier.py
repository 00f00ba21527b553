"""Runs the user's `notify` command on a machine of the run, for the events in `run_events.py`.

The command is Bash code. It gets the event as JSON on standard input, and in three environment
variables, so nothing from an event ever becomes code. It may contain a secret URL, so neither its
text nor its output is logged. It runs beside the supervisor, and can't harm the run.
"""

from __future__ import annotations

import fcntl
import logging
import os
import queue
import shlex
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from atoll.common.observe.status import is_at_rest
from atoll.common.store import StoreError
from atoll.common.syncer_client import RefusedHereError
from atoll.common.watcher import Poll, Watcher
from atoll.deleting import REMOTE_NAMES
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.node.part import ASKED_TO_STOP, PART, Part
from atoll.launcher.node.run_events import IdleMachine, RunEvent
from atoll.launcher.scripts import function_call
from atoll.threads import exit_on_crash, new_thread

NUM_TRIES, LIMIT_S, PAUSE_S = 3, 30.0, 5.0
POLL_S = 5.0

log = logging.getLogger("atoll.run")


def announce(command: str, event: RunEvent) -> None:
    """Run the command until it succeeds, but at most `NUM_TRIES` times."""
    variables = {
        "ATOLL_EVENT": event.event,
        "ATOLL_MESSAGE": event.text.replace("\0", ""),
        "ATOLL_SAFE_TO_SWITCH_OFF": "yes" if event.is_safe_to_switch_off else "no",
        "ATOLL_NOTIFY": command,  # and not an argument, which other users can see
    }
    for number in range(1, NUM_TRIES + 1):
        why = _run_once(variables, msgspec.json.encode(event))
        if not why:
            log.info("announced: %s", event.text)
            return
        log.warning("the notify command %s (try %d of %d)", why, number, NUM_TRIES)
        time.sleep(PAUSE_S * (number < NUM_TRIES))


def _run_once(variables: dict[str, str], event_json: bytes) -> str:
    """Returns how the command has failed; empty if it has succeeded."""
    try:
        process = subprocess.Popen(
            ["bash", "-c", 'eval "$ATOLL_NOTIFY"'],
            env=os.environ | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
    except OSError as error:
        return f"can't be started: {error}"
    with process:
        try:
            process.communicate(event_json + b"\n", LIMIT_S)
        except subprocess.TimeoutExpired:
            with suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)
            return f"hasn't ended within {LIMIT_S:g} s"
    return f"has exited with code {process.returncode}" if process.returncode else ""


class Notifier:
    """Polls the syncer in a thread, and announces the events that `events_in` finds in each poll.

    Without a `notify` command, it does nothing. `home` is the part's folder.
    """

    def __init__(
        self,
        part: Part,
        home: Path,
        watcher: Watcher,
        events_in: Callable[[Poll], Iterable[RunEvent]],
    ) -> None:
        self._part, self._home, self._watcher, self._events_in = part, home, watcher, events_in
        self._last_poll = Poll({}, "it hasn't been asked yet")
        self._inbox = queue.Queue[RunEvent | None]()
        """Events from other threads. None ends the thread, after a last poll."""
        self._thread = new_thread("notify", self._run, on_crash=exit_on_crash)
        self._machine_lock: int | None = None
        """The run's folder on an SSH machine. Each part that is running there shares its lock."""
        if not part.notify:
            return
        if part.is_on_ssh_machine:
            with suppress(OSError):  # some network file systems can't lock a folder
                self._machine_lock = os.open(home.parent, os.O_RDONLY)
                fcntl.flock(self._machine_lock, fcntl.LOCK_SH)
        self._thread.start()

    def tell(self, event: RunEvent) -> None:
        """Announce an event, without waiting for the command."""
        self._inbox.put(event)

    def _run(self) -> None:
        is_last = False
        while not is_last:
            events = []
            with suppress(queue.Empty):
                event = self._inbox.get(timeout=POLL_S)
                is_last, events = event is None, [event] if event else []
            with suppress(RefusedHereError, StoreError):  # the supervisor deals with these
                self._last_poll = self._watcher.poll()
                events += self._events_in(self._last_poll)
            for event in events:
                announce(self._part.notify, event)

    def close(self, has_trained: bool, was_stopped: bool) -> None:
        """Announce the last events, and that the machine is idle if this was its last part.

        It isn't idle while the user is at work there: if `atoll up` or `down` has stopped the part,
        or if the run has failed at its start.
        """
        if not self._part.notify:
            return
        self._inbox.put(None)
        self._thread.join()
        status, asked_to_stop = self._last_poll.status, self._home / ASKED_TO_STOP
        was_asked = asked_to_stop.exists() and asked_to_stop.stat().st_size > 0
        has_begun = (has_trained or is_at_rest(status)) and not status.get("stopped_why")
        if self._is_last_part() and has_begun and not (was_stopped or was_asked):
            announce(self._part.notify, self._idle_machine().event(self._part.run))

    def _is_last_part(self) -> bool:
        """Give up this part's lock, and return whether no other part holds one."""
        if self._machine_lock is None:
            return False
        try:
            fcntl.flock(self._machine_lock, fcntl.LOCK_UN)
            fcntl.flock(self._machine_lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            return False
        finally:
            os.close(self._machine_lock)
        return True

    def _idle_machine(self) -> IdleMachine:
        run_folder = self._home.parent  # ~/.atoll/RUN, with a folder for each part
        names = [path.parent.name for path in run_folder.glob(f"*/{PART}")]
        runs = {path.parents[1] for path in run_folder.parent.glob(f"*/*/{PART}")}
        return IdleMachine(
            name=socket.gethostname(),
            poll=self._last_poll,
            sites=[name for name in names if name != SYNCER],
            has_store=self._part.has_store,
            has_syncer=SYNCER in names,
            has_files=any(has_results(run_folder / name) for name in names),
            has_other_run=len(runs) > 1,
        )


def has_results(home: Path) -> bool:
    """Whether a part's folder on this machine has files that `atoll down` would fetch, besides its
    logs. True if that can't be found out.
    """
    code = f"part={shlex.quote(str(home))}\n"
    code += function_call("part_files.sh", "has_no_results", REMOTE_NAMES)
    with suppress(OSError):
        return subprocess.run(["bash"], input=code.encode(), check=False).returncode != 0
    return True
