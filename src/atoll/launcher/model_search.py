"""Finds the newest model of a run that `atoll up` has started, for `atoll down` and `atoll export`.

The syncer keeps the model in the run's *log*, its durable state. Each site also saves a copy of the
model from time to time. These sources are tried in order:

    1. the log itself, if this machine can read it: in a bucket, a shared folder or the run's folder
    2. the running syncer, which sends fewer bytes than its files have
    3. the log on the syncer's disk, in case the syncer no longer starts
    4. the newest copy at a site, in case that disk is gone

The answer "there is no model" allows `atoll down` to delete the run. So it is only given if the log
says so, if no syncer has ever run, or if the model has been fetched before. Any other failure to
find the model raises an error.

Trying the log (1 to 3) has one of these results:

    parameters   has_read_log   log_error    meaning
    the model    True           empty        the search is over
    None         True           empty        the log has no complete model
    None         False          the reason   the log can't be read, but may still have a model
    None         False          empty        the log is lost, or it isn't known where it is
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from atoll.common.observe.dashboard.past import Past, load_history
from atoll.common.observe.status import training_in_model
from atoll.common.protocol.invite import Invite
from atoll.common.store.interface import Blobs
from atoll.common.store.log.chain import VERSIONS
from atoll.common.store.log.identity import RUN_ID
from atoll.common.store.log.reader import has_begun, read_run
from atoll.common.store.log.versions import stored_model
from atoll.common.store.places import store_at
from atoll.common.syncer_client import RefusedHereError, UnreachableError
from atoll.common.watcher import Poll, Watcher, history_of
from atoll.core.reasons import ENDED
from atoll.core.states import INITIAL
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.engines import Engine
from atoll.launcher.engines.answers import PartFile
from atoll.launcher.engines.calls import EngineError, NoModelError, last_line
from atoll.launcher.engines.part_files import PartFiles
from atoll.launcher.found_run import FoundRun
from atoll.launcher.health import format_time, last_heard
from atoll.launcher.log_excerpts import NUM_CRASH_LINES
from atoll.launcher.model.parameters import NotPublishedError, Parameters
from atoll.launcher.model.site_copy import from_site_copy
from atoll.launcher.model.sources import from_store, from_syncer
from atoll.launcher.node.part import Part, syncers_store
from atoll.launcher.places import naming_errors
from atoll.launcher.syncer_place import has_lost_log
from atoll.launcher.timeouts import ANSWER_S, POLL_S, START_S

LINGER_S = 12.0
"""Unless a site still needs it, a syncer exits within this time after the run's end."""
COPY_PATTERN = "learners/{site}/*.model/*"
"""Matches the files of a site's copy, in the site's folder (for a local site: the run's folder)."""


@dataclass(frozen=True)
class _SavedCopy:
    """A site's copy of the model, before it is downloaded."""

    site: str
    saved_s: float
    """The Unix time at which its newest file was written."""
    nodes: dict[PartFiles, list[PartFile]]
    """Its files on each of the site's machines. Empty for a site on this machine."""


@dataclass
class ModelSearch:
    """One search for a run's model, and its result. Create it with `found_model`."""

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
    parameters: Parameters | None = None
    """The model that was found; None if the run has none."""
    past: Past = field(default_factory=Past)
    """The run's last status and the dashboard's history. Empty if the log wasn't read."""
    has_read_log: bool = False
    """Whether we know what the log holds: it was read, directly or through the syncer, or it is
    empty because no syncer has ever run."""
    log_error: str = ""
    """Why the run's log couldn't be read. It may still exist, with a newer model than any copy."""

    def search(self) -> None:
        """Try each source in turn, and set `parameters`. Raises EngineError."""
        run = self.run
        invite = run.invite()
        try:
            if invite is not None:
                self._try_log(invite)
        except EngineError as error:
            self.log_error = str(error)
        if self.parameters is not None:  # add what the run's last status says about the model
            self.parameters = replace(
                self.parameters,
                share_done=self.past.status.get("share_done", 1.0),
                merges_as_new=self.past.status.get("merges_as_new", False),
                training=self.past.status.get("training", ""),
                training_in_model=training_in_model(self.past.status),
            )
            return
        if run.syncer is None and run.folder.fetched_flag.exists():
            return  # an earlier `down` fetched the model and removed the syncer, but not all sites
        self._try_copies(invite)

    def _try_copies(self, invite: Invite | None) -> None:
        """Use the newest readable copy at a site. Without one, raise unless no model is lost."""
        # Try the copies even if the log has no model: the syncer may have begun a new log on an
        # empty disk.
        copies = sorted(self._copies(), key=lambda copy: copy.saved_s, reverse=True)
        has_download_failed = False
        for copy in copies:
            try:
                parameters = self._read_copy(copy, invite)
            except (EngineError, NotPublishedError) as error:
                self.say(f"can't use the copy of the model at {copy.site}: {error}")
                if isinstance(error, EngineError):  # unlike a damaged copy, this one may be fine
                    has_download_failed = True
                continue
            last_status = last_heard(self.run.states())  # as the sites remember it
            self.parameters = replace(
                parameters, merges_as_new=last_status.merges_as_new, training=last_status.training
            )
            self.say(f"the syncer has no model to give: {self._why_log_has_no_model()}")
            self.say(f"using the copy that {copy.site} saved on {format_time(copy.saved_s)}")
            return
        if has_download_failed:
            raise EngineError("the syncer has no model, and a site's copy can't be downloaded")
        self._raise_if_model_may_exist(has_damaged_copies=bool(copies))

    def _raise_if_model_may_exist(self, has_damaged_copies: bool) -> None:
        """No source had a model. Raise unless we are sure that the run has never had one."""
        run = self.run
        if self.has_read_log:
            return  # the log itself says that there is no model
        if run.syncer_place:
            may_be_unreachable = run.syncer_place in run.failed_places
        else:  # it could be at any place that didn't answer
            may_be_unreachable = bool(run.failed_places)
        if may_be_unreachable:
            raise EngineError("can't reach the syncer, which has the model")
        if not run.syncer_place and any(run.found.values()):  # only sites were found
            raise EngineError("can't find the syncer: name its place with --site")
        has_syncer_run = run.syncer is not None or run.folder.syncer_ran_flag.exists()
        if has_damaged_copies or has_syncer_run:
            why = self._why_log_has_no_model()
            raise NoModelError(f"the syncer has no model ({why}), and no site has a whole copy")

    def _why_log_has_no_model(self) -> str:
        if self.log_error:
            return self.log_error
        if not self.run.syncer_place:
            return "its machine is gone"
        return f"the run's log wasn't found on {self.run.syncer_place} (is its disk mounted?)"

    # ------------------------------------------------------------ the syncer's log

    def _try_log(self, invite: Invite) -> None:
        """Get the model from the run's log, wherever that is. Raises EngineError."""
        run = self.run
        if invite.store:  # in a bucket or shared folder
            blobs = store_at(invite.store)
            if run.syncer is not None and blobs.get(RUN_ID) is None:
                raise EngineError(f"this machine doesn't see the run in {invite.store}: mount that")
            self._read_log(invite, blobs)
        elif run.syncer_place in ("", HERE) and run.folder.invite.exists():  # on this machine
            self._read_log(invite, run.folder.blobs())
        elif run.syncer is not None:
            self._try_remote_log(run.syncer, invite)
        elif run.syncer_place in run.failed_places:
            raise EngineError(run.failed_places[run.syncer_place])

    def _try_remote_log(self, syncer: Part, invite: Invite) -> None:
        """Ask the syncer on another machine for the model. If that fails, download its log."""
        place = self.run.syncer_place
        engine = self.run.places[place]
        if has_lost_log(engine, has_syncer_part=True):
            return  # a restarted syncer would begin a new log, and report no model
        try:
            with naming_errors(SYNCER, place):
                self._ask_syncer(syncer, invite)
        except (EngineError, RefusedHereError) as error:
            nodes = engine.files(SYNCER)  # access to its folder, on each of its machines
            if not nodes:  # files can't be downloaded from this kind of place
                raise EngineError(str(error)) from error
            if self.may_restart:  # otherwise it is no surprise that the syncer doesn't run
                self.say(f"{error}; reading its disk instead")
            self._read_log(invite, self._download_log(nodes[0], invite))
            if not self.has_read_log:
                raise EngineError(f"{error}. Its log is there, but can't be read") from error

    def _read_log(self, invite: Invite, blobs: Blobs) -> None:
        """Read the log in `blobs`, and set `parameters` if it has a complete model."""
        if not has_begun(blobs):
            # An empty log only proves that there is no model if no syncer has ever run.
            self.has_read_log = not self.run.folder.syncer_ran_flag.exists()
            return
        found = stored_model(read_run(blobs))
        self.past = load_history(blobs)
        self.has_read_log = True
        # The model is stored in fragments, and each stored fragment has a *chain* of files.
        if found is not None and len(found.chains) == found.layout.num_fragments:
            self.parameters = from_store(invite, self.run.folder.root, blobs, self.fp32)

    def _ask_syncer(self, syncer: Part, invite: Invite) -> None:
        """Get the model from the syncer, restarting it first if allowed. Raises EngineError."""
        engine = self.run.places[self.run.syncer_place]
        if syncer.table.on != engine.on:  # places with one home directory see each other's parts
            raise EngineError("its part.json is for another place")
        if self.may_restart:  # a syncer exits after its run's end, unless `keeps_serving` is set
            self.say("asking the syncer for the model")
            syncer = msgspec.structs.replace(syncer, keeps_serving=True)
            engine.stop(SYNCER)
            engine.prepare(syncer, work=None)
            engine.start(syncer)
        watcher = self.stack.enter_context(self.run.reaching(invite))
        poll = self._await_answer(watcher, engine)
        if poll.status["phase"] == ENDED and not self.may_restart:
            time.sleep(LINGER_S)  # don't begin a download from a syncer that is about to exit
            if not watcher.poll().answers:
                raise EngineError("it has exited, because the run is over")
        self.has_read_log = True
        with suppress(UnreachableError):
            self.past = history_of(watcher)
        has_model = poll.status["phase"] not in ("starting", INITIAL)
        if has_model:
            self.parameters = from_syncer(watcher.invite, self.fp32)

    def _await_answer(self, watcher: Watcher, engine: Engine) -> Poll:
        """Poll until the syncer answers. Raises EngineError if it exits, or stays silent."""
        max_silent_s = START_S if self.may_restart else ANSWER_S  # an hour, or a minute
        while True:
            poll = watcher.poll()
            if poll.answers:
                return poll
            if not self.run.state_now(SYNCER, engine.on).is_active or poll.silent_s > max_silent_s:
                output = engine.logs(SYNCER, NUM_CRASH_LINES)
                raise EngineError(f"it doesn't serve the model: {last_line(output)}", output)
            time.sleep(max(POLL_S, engine.poll_s / 3))

    def _download_log(self, node: PartFiles, invite: Invite) -> Blobs:
        """Download the run's log, without the weight files that the newest model doesn't need."""
        remote_store = syncers_store(invite.run, invite.run_id)
        local_store = self._temporary_folder()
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

    # ------------------------------------------------------------ the sites' copies

    def _copies(self) -> Iterator[_SavedCopy]:
        """Yield the copy of each site that has one. Places that don't answer are skipped."""
        for site, (place, _) in self.run.parts().items():
            pattern = COPY_PATTERN.format(site=site)
            nodes = {}
            with self.run.recording_errors(place):
                for node in self.run.places[place].files(site):
                    nodes[node] = [file for file in node.new_files() if file.path.match(pattern)]
            times = [file.modified_s for files in nodes.values() for file in files]
            # A site on this machine keeps its copy in the run's folder instead.
            times += [path.stat().st_mtime for path in self.run.folder.root.glob(pattern)]
            if times:
                yield _SavedCopy(site, max(times), nodes)

    def _read_copy(self, copy: _SavedCopy, invite: Invite | None) -> Parameters:
        """Download a site's copy, if it is remote, and open it."""
        root = self._temporary_folder() if copy.nodes else self.run.folder.root
        for node, files in copy.nodes.items():
            node.download({file: root / file.path for file in files})
        folders = {path.parent for path in root.glob(COPY_PATTERN.format(site=copy.site))}
        return from_site_copy(sorted(folders), invite.run_id if invite else None, self.fp32)

    def _temporary_folder(self) -> Path:
        # Not in /tmp, which is often too small for a model.
        return Path(self.stack.enter_context(TemporaryDirectory(prefix=".atoll-", dir=".")))


@contextmanager
def found_model(
    run: FoundRun, fp32: bool, may_restart: bool, say: Callable[[str], None]
) -> Iterator[ModelSearch]:
    """Find the run's model. The result's `parameters` can only be read inside the `with` block.

    They are None if the run has no model yet. Raises EngineError if the model is unreachable or
    lost.
    """
    with ExitStack() as stack:
        search = ModelSearch(run, fp32, may_restart, say, stack)
        search.search()
        yield search
