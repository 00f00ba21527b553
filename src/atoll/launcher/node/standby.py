"""Lets a site's machine take over as the syncer, if the run is in a store and its syncer is lost.

A standby is a thread in the site's supervisor (`keeper.py`). While it waits, it only reads the
run's log, and holds no model. After a minute without a new entry it starts `atoll syncer`, with the
keys from the part's copy of the run's folder (`config/run_copy.py`). Time in which the store
doesn't answer isn't counted.

Only one syncer can write each entry of the log (`syncer/takeover.py`). So it does no harm if
several standbys start at once, or if the old syncer is alive after all: all but one exit, and lose
no merge. A standby whose syncer has exited goes back to waiting.
"""

from __future__ import annotations

import json
import logging
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from atoll.common import machine
from atoll.common.protocol import site
from atoll.common.protocol.invite import Invite
from atoll.common.store import StoreError
from atoll.common.store.log.reader import read_run
from atoll.common.store.log.versions import stored_model
from atoll.common.store.places import store_at
from atoll.launcher.config.allowlist import Allowlist
from atoll.launcher.config.launch_record import LaunchRecord
from atoll.launcher.config.run_copy import RUN_COPY, BadRecordsError, RunCopy, copy_in, write_copy
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.node.part import STANDBY_LOG, Part, syncers_folder
from atoll.launcher.node.state import StateFile
from atoll.launcher.node.syncer_program import STOP_TIMEOUT_S
from atoll.syncer.standby import SILENCE_S, TAKE_OVER, OwnerWatch
from atoll.threads import exit_on_crash, new_thread

TAKEOVER_S = 60.0
"""A syncer that is restarted by its own supervisor, or by `atoll up`, is back within this time."""
POLL_S = 1.0
BASE_BYTES, BYTES_PER_PARAMETER = 10**9, 3
"""The memory that a syncer needs: for its processes, and for the merge state and the uploads."""

log = logging.getLogger("atoll.run")
_checked_copy = lru_cache(maxsize=1)(copy_in)


class Standby:
    """The standby of one site. It does nothing unless the part's copy says `is_standby`."""

    def __init__(
        self,
        part: Part,
        home: Path,
        invite: Invite,
        state_file: StateFile,
        on_takeover: Callable[[], None],
    ) -> None:
        self._part, self._home, self._state_file = part, home, state_file
        self._on_takeover = on_takeover
        self._store, self._blobs = invite.store, store_at(invite.store)
        self._has_room: bool | None = None
        """None until the model's size is known."""
        self._process: subprocess.Popen[bytes] | None = None
        """The syncer that this standby has started, until it exits."""
        self._closing = threading.Event()
        self._lock = threading.Lock()
        """Keeps a syncer from being started while the standby closes."""
        new_thread("standby", self._run, on_crash=exit_on_crash).start()

    @property
    def is_serving(self) -> bool:
        """Whether the run's syncer is this standby's."""
        return self._state_file.state.standby == "serving"

    @property
    def is_ready(self) -> bool:
        """Whether this standby has taken over, or would."""
        return self._state_file.state.standby != "none"

    def close(self) -> None:
        """Stop waiting, and stop the syncer if it runs."""
        with self._lock:
            self._closing.set()
            process = self._process
        if process is not None:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(STOP_TIMEOUT_S)
            process.kill()

    def _run(self) -> None:
        watch = OwnerWatch(self._blobs)
        last_entry, alive_at_s = 0, time.monotonic()
        while not self._closing.wait(POLL_S):
            copy = self._read_copy()  # each time, because `atoll up` may have replaced it
            is_ready = copy is not None and copy.is_standby and self._check_room()
            self._state_file.update(standby="waiting" if is_ready else "none")
            decision = watch.poll() if is_ready else None
            if not decision or decision.action != TAKE_OVER or decision.entry != last_entry:
                last_entry, alive_at_s = decision.entry if decision else 0, time.monotonic()
            elif copy and time.monotonic() - alive_at_s > TAKEOVER_S - SILENCE_S:
                if self._serve(copy, after_entry=decision.entry) == site.MISTAKE:
                    self._warn(f"its standby syncer has failed: see {STANDBY_LOG} there")
                    self._state_file.update(standby="none")
                    return
                alive_at_s = time.monotonic()

    def _read_copy(self) -> RunCopy | None:
        with suppress(OSError, BadRecordsError):
            raw = (self._home / RUN_COPY).read_bytes()
            return _checked_copy(raw, self._part.run)
        return None

    def _check_room(self) -> bool:
        """Whether the machine has the memory for a syncer. The user is warned once if it hasn't."""
        if self._has_room is None:
            with suppress(StoreError):
                if model := stored_model(read_run(self._blobs)):
                    needed = BASE_BYTES + BYTES_PER_PARAMETER * model.layout.numel
                    free = machine.free_memory_bytes()
                    self._has_room = needed <= free
                    if not self._has_room:
                        self._warn(
                            f"{self._part.name} has no standby syncer, because that needs "
                            f"{needed / 1e9:.1f} GB of memory, and {free / 1e9:.1f} GB are free"
                        )
        return self._has_room is not False

    def _warn(self, text: str) -> None:
        log.warning("%s", text)
        self._state_file.add_warnings([text])

    def _serve(self, copy: RunCopy, after_entry: int) -> int | None:
        """Run a syncer until it exits, and return its exit code; None if it can't be started."""
        folder = RunFolder(self._home / syncers_folder(self._part.run_id))
        records = copy.records
        assert records is not None, "a standby has the run's keys"
        options = ["--after-entry", str(after_entry), "--watch-stdin", "--json"]
        try:
            invite, settings = records.parsed_invite(), records.parsed_settings()
            own = LaunchRecord(typed=Allowlist.of_options([], self._store))
            write_copy(copy, folder, invite, settings, own)
            with self._lock, (self._home / STANDBY_LOG).open("ab") as log_file:
                if self._closing.is_set():
                    return None
                # In its own session, because the site's learner needs it to leave the run.
                process = self._process = subprocess.Popen(
                    [*self._part.atoll, "syncer", str(folder.resolved), *options],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log_file,
                    start_new_session=True,
                )
        except OSError as error:  # such as a full disk
            log.warning("can't start the standby syncer: %s", error)
            return None
        with process:
            for line in process.stdout or ():
                if json.loads(line).get("event") == "ready" and not self.is_serving:
                    log.info("the syncer is lost, so this machine has taken over")
                    self._state_file.update(standby="serving")
                    self._on_takeover()
        self._process = None
        self._state_file.update(standby="waiting")
        return process.returncode
