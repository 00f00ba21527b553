"""`atoll down`: ends a run gracefully, fetches its results, and removes what Atoll has created.

A run's *parts* are the syncer and the sites. `Teardown.end` takes these steps, in this order:

    1. End the run: the syncer merges the last work, and the trainers save (`graceful_end.py`).
    2. Save the logs that would vanish when their parts stop, and then stop the parts.
    3. Fetch and verify the model (`down_model.py`) and the sites' files (`outputs.py`).
    4. Clear the parts that the user had dropped from the run, if their machines answer again.
    5. Delete the run's files. A site's file stays unless its copy was verified.

Steps 2 and 3 are skipped with --discard, or after a problem in step 1. Step 5 is skipped after any
problem. But whatever happens, every reachable part is stopped, because it costs money.

Each step is safe to repeat. Most errors aren't raised, but collected in `Teardown.problems`, or in
`FoundRun.failed_places` for a *place* (machine or cluster) that doesn't answer. `cli/down.py`
prints them.

A run that the user has started *by hand*, with `atoll init` and `atoll syncer`, has no parts that
Atoll could stop. Its syncer is only asked to end the run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from atoll.common.links import LinkError
from atoll.common.observe.account import account_in
from atoll.common.observe.dashboard import SiteOutput, standalone_html
from atoll.common.observe.dashboard.past import Past
from atoll.common.observe.status import Status, is_at_rest
from atoll.common.protocol import AccessError
from atoll.common.protocol.invite import Invite
from atoll.common.protocol.passes import Role
from atoll.common.store import StoreError
from atoll.common.store.log import OtherRun
from atoll.common.store.log.identity import delete_run
from atoll.common.store.places import any_name_in, store_at
from atoll.common.watcher import Poll
from atoll.launcher.config.allowlist import UntypedStoreError
from atoll.launcher.config.launch_record import PartAt
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.down_model import ExportOptions, save_model
from atoll.launcher.down_records import save_run_file, save_transient_logs, site_outputs
from atoll.launcher.earlier_model import fetched_from, refuse_replaced_syncer
from atoll.launcher.found_run import FoundRun
from atoll.launcher.graceful_end import NO_SYNCER, end_and_wait, end_launched_run, end_manual_run
from atoll.launcher.health import best_checkpoint
from atoll.launcher.model.weight_formats import WeightFormat
from atoll.launcher.node.part import PartState
from atoll.launcher.outputs import Node, OutputFolder, nodes_of, output_path_of, remove_part
from atoll.launcher.placement import PlaceSurvey
from atoll.launcher.places import in_parallel, naming_errors
from atoll.launcher.relay import end_relay

FETCH_ERRORS = (ValueError, AccessError, StoreError, LinkError, OSError)
"""The errors that are collected in `Teardown.problems` instead of being raised."""


def _require_owner(run: FoundRun) -> None:
    """Raise SettingsError unless the run's secret can be read from its folder. Someone who only has
    a site's copy of the invite mustn't delete the run.
    """
    run.folder.own_secret()


def _is_left_over(run: FoundRun) -> bool:
    """Whether the syncer that was found belongs to a run that `atoll down` has already fetched."""
    has_folder = run.folder.invite.exists()
    return not has_folder and run.syncer is not None and bool(fetched_from([run.syncer.run_id]))


@dataclass
class Teardown:
    """One `atoll down` command. Call `end`, `stop` or `rescue`. The fields have the results."""

    run: FoundRun
    """The run's folder, its parts, and the engine of each place (`run.places`)."""
    say: Callable[[str], None] = print
    """Shows a progress message to the user."""

    # What was fetched.
    model: Path | None = None
    """The folder with the fetched model, if there is one."""
    training_in_model: str = ""
    """How much of the sites' training has reached the fetched model, in words."""
    output: Path | None = None
    """The folder with the fetched logs and files, if there is one."""
    best_checkpoint: str = ""
    """Where the trainer's best checkpoint is, if it keeps one."""
    status: Status = field(default_factory=Status)
    """The run's last status, if the syncer's state could be read."""

    # What the user may have to attend to.
    problems: list[str] = field(default_factory=list)
    """The errors while ending or fetching. If there are any, the run isn't deleted."""
    kept: list[str] = field(default_factory=list)
    """Sentences that say where files remain that were neither fetched nor deleted."""
    unfinished_sites: list[str] = field(default_factory=list)
    """The sites whose commands have trained, but didn't finish. Their last files may be partial."""
    dropped_places: list[str] = field(default_factory=list)
    """The places that the run once used, but that it has done without."""

    def __post_init__(self) -> None:
        self._stopped: set[PartAt] = set()
        """The parts that have been stopped. Only their files are fetched and deleted."""
        self._fetched_nodes: dict[PartAt, list[Node]] = {}
        """For each fetched part: its folder on each of its machines, and what was downloaded."""
        self._last_output: dict[str, SiteOutput] = {}
        """Each site's command and last lines of output, for the saved dashboard."""
        self._history = Past()
        """The run's last status and its charts. They are read together with the model."""

    @property
    def is_partial(self) -> bool:
        """Whether the fetched model lacks its frozen tensors, although it isn't an adapter."""
        return self.model is not None and any(self.model.glob(f"{WeightFormat.PARTIAL.value}*"))

    def end(self, options: ExportOptions, discards: bool) -> None:
        """End the run, stop its parts, fetch and delete. With `discards`, nothing is fetched."""
        run = self.run
        invite = self._invite_for_clearing() if discards else run.invite()
        if run.is_by_hand:
            _require_owner(run)
        # Without the run's folder, the invite was read from the syncer, which may be an old one.
        is_invite_from_syncer = not run.folder.invite.exists()
        if invite is not None and is_invite_from_syncer and not discards:
            refuse_replaced_syncer(invite.run_id)
        output = self._output_folder(invite)
        try:
            if invite is not None:
                self._end_gracefully(invite, discards)
            if not discards and not self.problems:
                self._stop_and_fetch(output, options)
            self._clear_dropped_places(None if discards else output)
        except KeyboardInterrupt:
            self.say("stopping the sites, even if they are saving. Repeat this command to download")
            raise
        finally:
            self._stop_all()
        if not self.problems:
            self._forget_released_places(has_store=bool(invite and invite.store))
            self._delete(invite)
            if not run.failed_places:
                output.close()  # so that a machine that comes back can't overwrite these files

    def stop(self) -> Poll:
        """End the run and stop its parts, but fetch and delete nothing. Returns the last poll."""
        invite = self.run.invite()
        try:
            if invite is None:
                return NO_SYNCER
            if not self.run.is_by_hand:
                return end_launched_run(self.run, invite, self.say)
            with self.run.open_watcher(invite) as watcher:
                return end_and_wait(watcher, self.say)
        finally:
            self._stop_all()

    def rescue(self, out: Path) -> None:
        """Stop the run, and fetch only its float32 weights into `out`. Raises EngineError."""
        self._stop_all()
        self._fetch_model(
            self._output_folder(self.run.invite()), ExportOptions(out, partial=True, fp32=True)
        )

    def _invite_for_clearing(self) -> Invite | None:
        """With --discard, clear all that the user has typed, and say how to clear the rest."""
        run = self.run
        if _is_left_over(run):  # the run's store and its other places are cleared already
            return None
        for place in run.untyped_places:
            run.failed_places.pop(place, None)
            self.kept.append(self._how_to_clear(place, ""))
        try:
            return run.invite()
        except UntypedStoreError as error:
            command = f"atoll down {run.name} {error.option} --discard"
            self.kept.append(f"the run's records name a store. If it is yours, clear it: {command}")
        except (AccessError, LinkError) as error:
            if run.folder.invite.exists():
                raise
            self.kept.append(f"kept the files in {run.store}: {error}")
        return None

    def _output_folder(self, invite: Invite | None) -> OutputFolder:
        known_by = self.run.syncer or invite
        # The run's first ID, because a rescued run keeps its output folder.
        run_ids = self.run.folder.run_ids or [known_by.run_id if known_by else ""]
        return OutputFolder(self.run.name, run_ids[0], self.say)

    @contextmanager
    def _collecting_problems(self) -> Iterator[None]:
        try:
            yield
        except FETCH_ERRORS as error:
            self.problems.append(str(error))

    # ------------------------------------------------------------ end

    def _end_gracefully(self, invite: Invite, discards: bool) -> None:
        """Ask the syncer to end the run, if the invite has the right to, and wait for that."""
        if not invite.pass_.allows(Role.OPERATOR):
            return
        with self._collecting_problems():
            if self.run.is_by_hand:  # even with `discards`: we can't stop its processes
                end_manual_run(self.run, invite, self.say)
            elif not discards:
                end_launched_run(self.run, invite, self.say)

    # ------------------------------------------------------------ stop

    def _stop_all(self) -> None:
        self._stop(self._site_parts())
        self._stop(self._syncer_parts())

    def _stop(self, parts: list[PartAt]) -> None:
        """Stop these parts, unless they have been stopped already."""

        def stop(part: PartAt) -> None:
            with self.run.recording_errors(part.place):
                self.run.places[part.place].stop(part.name)
                self._stopped.add(part)

        in_parallel(stop, [part for part in parts if part not in self._stopped])

    def _site_parts(self) -> list[PartAt]:
        return [part for part in self._reachable_parts() if part.name != SYNCER]

    def _syncer_parts(self) -> list[PartAt]:
        """The syncer, once for each place that sees it: places may share a home directory."""
        return [part for part in self._reachable_parts() if part.name == SYNCER]

    def _reachable_parts(self) -> list[PartAt]:
        run = self.run
        return [PartAt(name, place) for place in run.parts_by_place for name in run.names_at(place)]

    # ------------------------------------------------------------ fetch

    def _stop_and_fetch(self, output: OutputFolder, options: ExportOptions) -> None:
        """Steps 2 and 3 in the module docstring. If one download fails, the others still happen."""
        with self._collecting_problems():
            save_transient_logs(self.run, output)
            save_run_file(self.run, output)
            self._last_output = site_outputs(self.run)
        self._stop_all()  # only now, because some logs vanish when their part stops
        with self._collecting_problems():
            self._fetch_model(output, options)
        self._stop(self._syncer_parts())  # fetching the model may have restarted it
        with self._collecting_problems():
            self._fetch_files(output)
        if self._history.status:
            with self._collecting_problems():
                dashboard_html = standalone_html(
                    self._history, self._last_output, self.best_checkpoint
                )
                output.save("page.html", dashboard_html)
        self.output = output.root if output.root.exists() else None

    def _fetch_model(self, output: OutputFolder, options: ExportOptions) -> None:
        """Find the run's newest model and export it. Also read the run's last status and charts."""
        from atoll.launcher.model_search import found_model  # deferred: torch takes seconds

        run = self.run
        self._stopped.discard(PartAt(SYNCER, run.syncer_place))  # the search may start it again
        with found_model(run, options.fp32, may_restart=True, say=self.say) as found:
            if found.parameters is None:
                self.say("the run has no model to download")
            else:
                self.training_in_model = found.parameters.training_in_model
                account = account_in(found.past.status)
                self.model = save_model(run, found.parameters, account, options, output, self.say)
                if found.log_error:
                    self.problems.append(f"the syncer may have a newer model: {found.log_error}")
            self._history = found.past
            self.status = found.past.status
        if run.folder.is_launched and not self.problems:
            # If a site can't be removed, the user repeats `atoll down` when the syncer is already
            # deleted. The record then shows that the model was fetched, and isn't lost.
            run.folder.update(was_fetched=True)

    def _fetch_files(self, output: OutputFolder) -> None:
        """Download the stopped parts' files, and set `unfinished_sites` and `best_checkpoint`."""
        states: dict[str, PartState] = {}
        for name, (place, _) in self.run.parts().items():
            part = PartAt(name, place)
            if part in self._stopped:
                with naming_errors(name, place):
                    self._fetched_nodes[part] = nodes_of(self.run.places[place], name)
                    states[name] = self.run.state_now(name, place)
        self.unfinished_sites = [name for name, state in states.items() if state.is_cut_off]
        nodes = list(self._fetched_nodes.values())
        best = best_checkpoint(states)
        if best is None:
            output.fetch(nodes)
        else:
            site, path = best
            output.fetch(nodes, best=output_path_of(site, path))
            self.best_checkpoint = self._locate_checkpoint(site, path, output)

    def _locate_checkpoint(self, site: str, path: str, output: OutputFolder) -> str:
        """Where the user finds the checkpoint that `site` has saved as `path`: in the output folder
        if it was downloaded, or else at the site.
        """
        in_output = output_path_of(site, path)
        is_inside = not in_output.is_absolute() and ".." not in in_output.parts
        if is_inside and (output.root / in_output).exists():
            return str(output.root / in_output)
        return path if self.run.parts()[site].place == HERE else f"{path} at {site}"

    # ------------------------------------------------------------ delete

    def _clear_dropped_places(self, output: OutputFolder | None) -> None:
        """Remove parts from places that the user has dropped from the run, if they answer again.

        Their files are first fetched into `output`, unless that is None. These parts aren't in the
        run any more, so this is done even if there were problems with the run itself.
        """
        survey = PlaceSurvey(self.run.places, self.run.folder)
        survey.poll_once([part.on for part in survey.unremoved()])  # `on` is a part's place
        survey.add_answers(self.run.parts_by_place)  # from the run's current places
        self.dropped_places = list(dict.fromkeys(part.on for part in survey.left_off))
        for part in survey.unremoved():
            if part.on not in survey.unreachable:
                with self.run.recording_errors(part.on):
                    self.kept = [*dict.fromkeys([*self.kept, *survey.remove(part, output)])]
        for place in survey.unreachable:
            self.kept.append(self._how_to_clear(place, "still doesn't answer. If it comes back"))

    def _how_to_clear(self, place: str, when: str) -> str:
        """Advice for a place that wasn't cleared. It says so if only a machine has named it."""
        folder = self.run.folder
        if not folder.allowlist.allows("place", place):
            when = "is in the run's records, but you haven't named it. Only if it is yours"
        return f"{place} {when}, clear it: {folder.clearing_command(self.run.name, place)}"

    def _forget_released_places(self, has_store: bool) -> None:
        """Do without the silent machines that have nothing to fetch. The user's `notify` command
        may have switched them off (`node/run_events.py`).
        """
        run, released = self.run, set(self._history.sites_without_files)
        if has_store and is_at_rest(self.status):
            released.add(SYNCER)
        for place in list(run.failed_places):
            names = run.names_at(place)
            if names and released.issuperset(names):
                del run.failed_places[place]
                self.dropped_places.append(place)
                when = "doesn't answer, but has no files to download. If it isn't gone"
                self.kept.append(self._how_to_clear(place, when))

    def _delete(self, invite: Invite | None) -> None:
        """Remove the stopped parts, the run's store and its folder, keeping what is still needed.

        The store is kept if the syncer's place didn't answer, and the folder if any place didn't.
        """
        run = self.run
        self.say("removing Atoll's files")
        end_relay(run.folder)
        when = f"has more of a run named {run.name!r}, which was kept. If that is yours"
        self.kept += [self._how_to_clear(place, when) for place in run.places_with_foreign_parts]
        # One part at a time, because places that share a home directory see the same folders. The
        # place from which the files were fetched comes first: only it knows what may be deleted.
        sites = sorted(self._site_parts(), key=lambda part: part not in self._fetched_nodes)
        for part in (*sites, *self._syncer_parts()):
            if part in self._stopped:
                with run.recording_errors(part.place):
                    engine = run.places[part.place]
                    self.kept += remove_part(engine, part.name, self._fetched_nodes.get(part))
        if invite is not None and invite.store and run.syncer_place not in run.failed_places:
            self._delete_store(invite)
        if not run.failed_places and run.folder.invite.exists():
            others = run.folder.delete()
            if others:
                self.kept.append(
                    f"kept files that aren't Atoll's in {run.folder.root}, such as {others[0]}"
                )

    def _delete_store(self, invite: Invite) -> None:
        try:
            delete_run(invite.store, invite.run_id)
        except OtherRun:
            if self.run.is_by_hand:  # the folder is an old copy, and there is nothing else to clear
                raise
            self.kept.append(f"kept the files in {invite.store}, which another run has reserved")
            return
        if (other := any_name_in(store_at(invite.store))) is not None:
            self.kept.append(f"kept files that aren't Atoll's in {invite.store}, such as {other}")
