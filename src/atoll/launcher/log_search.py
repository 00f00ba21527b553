"""Gets a run's model from its *log*, the syncer's durable state, wherever that log is.

This is the first step of `model_search.py`. The sources are tried in order:

    1. the log itself, if this machine can read it: in a bucket, a shared folder or the run's folder
    2. the running syncer, which sends fewer bytes than its files have
    3. the log on the syncer's disk, in case the syncer no longer starts

A *place* is a machine or cluster, and `run.places[place]` is the *engine* that accesses it.
`run.syncer` is the syncer's `Part`: the description from which `atoll up` has started it. It is
None if none was found, as for a run that was started manually.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from atoll.common.observe.dashboard.past import Past, load_history
from atoll.common.protocol.invite import Invite
from atoll.common.store.interface import Blobs
from atoll.common.store.log.chain import VERSIONS
from atoll.common.store.log.identity import RUN_ID
from atoll.common.store.log.reader import has_begun, read_run
from atoll.common.store.log.versions import stored_model
from atoll.common.store.places import is_bucket, store_at
from atoll.common.syncer_client import RefusedHereError, UnreachableError
from atoll.common.watcher import Poll, Watcher, history_of
from atoll.core.reasons import ENDED
from atoll.core.states import INITIAL
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.engines import Engine
from atoll.launcher.engines.answers import parsing
from atoll.launcher.engines.calls import EngineError, last_line
from atoll.launcher.engines.part_files import PartFiles
from atoll.launcher.found_run import FoundRun
from atoll.launcher.log_excerpts import NUM_CRASH_LINES
from atoll.launcher.model.parameters import Parameters
from atoll.launcher.model.sources import from_store, from_syncer
from atoll.launcher.node.part import Part, syncers_store
from atoll.launcher.places import naming_errors
from atoll.launcher.syncer_place import has_lost_log
from atoll.launcher.timeouts import ANSWER_S, POLL_S, START_S

LINGER_S = 12.0
"""Unless a site still needs it, a syncer exits within this time after the run's end."""


@dataclass
class LogResult:
    """What was learned from the run's log.

    parameters   was_read   error        meaning
    the model    True       empty        the search is over
    None         True       empty        the log has no complete model
    None         False      the reason   the log can't be read, but may still have a model
    None         False      empty        the log is lost, or it isn't known where it is
    """

    parameters: Parameters | None = None
    was_read: bool = False
    """Also True for a log that is empty because no syncer has ever run."""
    error: str = ""
    past: Past = field(default_factory=Past)
    """The run's last status and the dashboard's history. Empty if the log wasn't read."""


@dataclass
class LogSearch:
    """One attempt to read a run's log. Call `search` once."""

    run: FoundRun
    """The run's parts (the syncer and the sites), and their places (machines or clusters)."""
    fp32: bool
    """Whether to read the weights in float32."""
    may_restart: bool
    """Whether the syncer may be restarted to serve the model. Only if the run is being stopped."""
    say: Callable[[str], None]
    """Shows a line to the user."""
    stack: ExitStack
    """Keeps the tunnels open and the downloaded files on disk, because tensors are read lazily."""
    result: LogResult = field(default_factory=LogResult)

    def search(self, invite: Invite) -> LogResult:
        """Try each source in turn. A machine that doesn't answer only sets the result's `error`."""
        try:
            self._try_log(invite)
        except EngineError as error:
            self.result.error = str(error)
        return self.result

    def _try_log(self, invite: Invite) -> None:
        """Choose the source by where the log is. Raises EngineError."""
        run = self.run
        if invite.store:  # in a bucket or shared folder
            blobs = store_at(invite.store)
            if run.syncer is not None and blobs.get(RUN_ID) is None:
                fix = "" if is_bucket(invite.store) else ": mount that"
                raise EngineError(f"this machine doesn't see the run in {invite.store}{fix}")
            self._read_log(invite, blobs)
        elif run.syncer_place in ("", HERE) and run.folder.invite.exists():  # on this machine
            self._read_log(invite, run.folder.blobs())
        elif run.syncer is not None:
            self._try_remote_log(run.syncer, invite)
        elif run.syncer_place in run.failed_places:  # which maps each to its error message
            raise EngineError(run.failed_places[run.syncer_place])

    def _try_remote_log(self, syncer: Part, invite: Invite) -> None:
        """Ask the syncer on another machine for the model. If that fails, download its log."""
        place = self.run.syncer_place
        engine = self.run.places[place]
        if has_lost_log(engine, has_syncer_part=True):
            return  # a restarted syncer would begin a new log, and report no model
        try:
            with naming_errors(SYNCER, place):  # adds these two names to an EngineError
                self._ask_syncer(syncer, invite)
        except (EngineError, RefusedHereError) as error:
            nodes = engine.files(SYNCER)  # access to its folder, on each of its machines
            if not nodes:  # files can't be downloaded from this kind of place
                raise EngineError(str(error)) from error
            if self.may_restart:  # otherwise it is no surprise that the syncer doesn't run
                self.say(f"{error}; reading its disk instead")
            self._read_log(invite, self._download_log(nodes[0], invite))
            if not self.result.was_read:
                raise EngineError(f"{error}. Its log is there, but can't be read") from error

    def _read_log(self, invite: Invite, blobs: Blobs) -> None:
        """Read the log in `blobs`, and its model if that is complete."""
        if not has_begun(blobs):
            # An empty log only proves that there is no model if no syncer has ever run.
            self.result.was_read = not self.run.folder.record.has_run
            return
        found = stored_model(read_run(blobs))
        self.result.past = load_history(blobs)
        self.result.was_read = True
        # The model is stored in fragments, and each stored fragment has a *chain* of files.
        if found is not None and len(found.chains) == found.layout.num_fragments:
            self.result.parameters = from_store(invite, self.run.folder.root, blobs, self.fp32)

    def _ask_syncer(self, syncer: Part, invite: Invite) -> None:
        """Get the model from the syncer, restarting it first if allowed. Raises EngineError."""
        engine = self.run.places[self.run.syncer_place]
        # `on` is a place's name. Places with one home directory see each other's parts.
        if syncer.table.on != engine.on:
            raise EngineError("its part.json is for another place")
        if not syncer.table.folder.isprintable():
            raise EngineError(f"its part.json names the folder {syncer.table.folder!a}")
        if self.may_restart:  # a syncer exits after its run's end, unless `keeps_serving` is set
            self.say("asking the syncer for the model")
            syncer = msgspec.structs.replace(syncer, keeps_serving=True)
            engine.stop(SYNCER)
            with parsing("a syncer's part.json"):  # its `options` may have any shape
                engine.prepare(syncer, work=None)
                engine.start(syncer)
        # This opens a tunnel if one is needed. The watcher polls the syncer for the run's status.
        watcher = self.stack.enter_context(self.run.open_watcher(invite))
        poll = self._await_answer(watcher, engine)
        if poll.status["phase"] == ENDED and not self.may_restart:
            time.sleep(LINGER_S)  # don't begin a download from a syncer that is about to exit
            if not watcher.poll().answers:
                raise EngineError("it has exited, because the run is over")
        with suppress(UnreachableError):
            self.result.past = history_of(watcher)
        has_model = poll.status["phase"] not in ("starting", INITIAL)  # INITIAL: awaits version 0
        if has_model:
            self.result.parameters = from_syncer(watcher.invite, self.fp32)
        self.result.was_read = True  # last: without parameters, it lets `down` delete the run

    def _await_answer(self, watcher: Watcher, engine: Engine) -> Poll:
        """Poll until the syncer answers. Raises EngineError if it exits, or stays silent."""
        max_silent_s = START_S if self.may_restart else ANSWER_S  # a restart takes longer
        while True:
            poll = watcher.poll()
            if poll.answers:
                return poll
            if not self.run.state_now(SYNCER, engine.on).is_active or poll.silent_s > max_silent_s:
                output = engine.logs(SYNCER, NUM_CRASH_LINES)
                raise EngineError(f"it doesn't serve the model: {last_line(output)}")
            time.sleep(max(POLL_S, engine.poll_s / 3))

    def _download_log(self, node: PartFiles, invite: Invite) -> Blobs:
        """Download the run's log, without the weight files that the newest model doesn't need."""
        remote_store = syncers_store(invite.run, invite.run_id)
        local_store = download_folder(self.stack)
        # `new_files` lists what the part has written since its setup.
        files = [file for file in node.new_files() if file.path.is_relative_to(remote_store)]
        names = {file: str(file.path.relative_to(remote_store)) for file in files}
        weight_files = {file for file in files if names[file].startswith(f"{VERSIONS}/")}
        # First the log's entries, which are small, and say which weight files are needed.
        entries = [file for file in files if file not in weight_files]
        node.download({file: local_store / names[file] for file in entries})
        blobs = store_at(str(local_store))
        found = stored_model(read_run(blobs)) if has_begun(blobs) else None
        # A fragment's chain is its last full copy, and the increments after that.
        chains = () if found is None else found.chains.values()
        needed = {name for chain in chains for stored in chain.needed for name in stored.files}
        node.download(
            {file: local_store / names[file] for file in weight_files if names[file] in needed}
        )
        return blobs


def download_folder(stack: ExitStack) -> Path:
    """Create a folder for a model's files, which is deleted when `stack` closes."""
    # Not in /tmp, which is often too small for a model.
    temporary = Path(stack.enter_context(TemporaryDirectory(prefix=".atoll-", dir=".")))
    # One level down, where `atoll ls` doesn't take a machine's files for a run's folder.
    (temporary / "files").mkdir()
    return temporary / "files"
