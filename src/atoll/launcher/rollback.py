"""Undoes a failed start of `atoll up`, so that no machine stays busy with a run that doesn't train.

The *parts* (the syncer and the sites) that this command has started are always stopped. Then:

    if the run                                               it is
    existed before this command                              kept
    continues an earlier model                               kept, so that its model isn't lost
    may have merged updates, and the syncer didn't stop it   kept, for the same reason
    has a part that couldn't be stopped                      kept, so that `atoll down` finds it
    is new, and none of these                                removed, except for logs and packages
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress

from atoll.common.store.disk import write_whole
from atoll.common.store.log.identity import delete_run
from atoll.common.watcher import Watcher
from atoll.deleting import delete_file, delete_if_empty
from atoll.launcher.collected_errors import Announcer
from atoll.launcher.config.run_folder import RUNS
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.known_run import KnownRun
from atoll.launcher.node.part import Part
from atoll.launcher.outputs import LOG_LINES, remove_part
from atoll.launcher.part_logs import PartLogs
from atoll.launcher.places import Places, in_parallel
from atoll.launcher.relay import end_relay
from atoll.launcher.request import LaunchRequest

LOGS = RUNS.with_name("logs")
"""Where the logs of a run are kept if it is removed after a failed start."""


class Rollback:
    """Stops and removes what one `atoll up` has started, according to the records in `known`."""

    def __init__(
        self,
        request: LaunchRequest,
        places: Places,
        known: KnownRun,
        logs: PartLogs,
        say: Announcer,
    ) -> None:
        self._request = request
        self._run_name = request.file.name
        self._folder = request.folder
        self._places = places
        self._known = known
        self._logs = logs
        self._say = say

    def run(self, watcher: Watcher | None, installed: list[Part]) -> Iterator[str]:
        """Roll back, and yield a description of each slow step for the display.

        `watcher` polls the syncer, and is None if that was never tried. `installed` are the parts
        whose files this command has begun to upload.
        """
        started = [self._known.parts[name] for name in self._known.started]
        if started:
            yield "stopping what was started"
        sites = [part for part in started if not part.is_syncer]
        were_stopped = in_parallel(lambda part: self._try(self._stop, part), sites)
        # Ask while the syncer still runs.
        may_have_merged = bool(sites) and self._may_have_merged(watcher)
        were_stopped += [self._try(self._stop, part) for part in started if part.is_syncer]

        # Keep a run that continues an earlier model, or the next `up` would start from scratch.
        request, folder = self._request, self._folder
        has_earlier_model = request.earlier_model is not None or bool(folder.record.rescues)
        # If the syncer itself has stopped the sites at the start, its merges aren't worth keeping.
        has_model = has_earlier_model or (may_have_merged and not self._known.was_stopped_at_start)
        # A run exists once its invite file is written. The start may have failed before that.
        was_created_now = self._known.is_new and folder.invite.exists()
        if not was_created_now:
            return
        is_removed = False
        if not has_model and all(were_stopped):
            is_removed = self._remove_new_run(started, installed)
        if not is_removed:
            how_to_run_up_again = request.repeat
            self._say("run", f"is stopped: {how_to_run_up_again}, or `atoll down {self._run_name}`")

    def _may_have_merged(self, watcher: Watcher | None) -> bool:
        """Whether the syncer has merged any training, or doesn't answer so that we can't tell."""
        if watcher is None:
            return False
        poll = watcher.poll()
        return not poll.answers or poll.status.get("merged", 0) > 0

    def _remove_new_run(self, started: list[Part], installed: list[Part]) -> bool:
        """Remove a stopped run everywhere, except for its logs. Returns whether that succeeded."""
        self._keep_logs(started)
        removed = [self._try(self._remove, part) for part in installed]
        if not all(removed):
            return False
        end_relay(self._folder)
        if self._request.store:  # the bucket or shared folder, if the run uses one
            delete_run(self._request.store, self._folder.run_id)
        self._folder.delete()
        return True

    def _try(self, action: Callable[[Part], None], part: Part) -> bool:
        """Call `action`, and return whether it succeeded. If not, tell the user."""
        try:
            action(part)
        except EngineError as error:
            self._say(part.name, f"may be left on {part.table.on}: {error}")
            return False
        return True

    def _stop(self, part: Part) -> None:
        self._places[part.table.on].stop(part.name)

    def _remove(self, part: Part) -> None:
        engine = self._places[part.table.on]
        state = engine.states().get(part.name)
        if state is not None and state.is_of_other_run(self._folder.run_ids):
            return  # another `atoll up` has claimed that folder first
        if folder := engine.keep_packages(part.name):
            what = f"keeps its installed packages for the next try, in {folder} on {engine.on}"
            self._say(part.name, what)
        for sentence in remove_part(engine, part.name):
            self._say(part.name, sentence)

    def _keep_logs(self, parts: list[Part]) -> None:
        """Save the parts' logs before the run is removed, because they explain the failure."""
        folder = LOGS / self._run_name
        logs = {part.name: self._logs.tail(part.name, LOG_LINES) for part in parts}
        if not any(logs.values()):
            return
        with suppress(OSError):
            folder.mkdir(parents=True, exist_ok=True)
            write_whole(folder / ".gitignore", "*\n")
            for name, text in logs.items():
                write_whole(folder / f"{name}.log", text)
            self._say("run", f"is removed, because it has hardly begun. Its logs are in {folder}")

    def delete_old_logs(self) -> None:
        """Delete the logs that `_keep_logs` saved for an earlier, failed start of this run."""
        folder = LOGS / self._run_name
        for name in (".gitignore", *(f"{part}.log" for part in self._known.parts)):
            delete_file(folder / name)
        delete_if_empty(folder, LOGS)
