"""Everything that `atoll up` does before it starts a part (the syncer or a site).

`up.py` calls these methods of `Preparation` in order. Each is safe to repeat.

    make_parts        poll each place (machine or cluster), choose the syncer's (`placement.py`),
                      and check that the parts can run there. If the syncer's state is lost and the
                      user agrees, fetch a site's copy of the model (`rescue.py`)
    write_folder      write the run's keys and settings on this machine
    prepare           upload the working folder and Atoll, and run the setup command
    remove_left_off   remove the parts that the user has *left off*: those no longer in the command
    connect           check that each site reaches the syncer, if necessary through `relay.py`

Errors at different places are collected and raised together, so that the user can fix them all at
once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import partial
from pathlib import Path
from typing import Protocol, TypeVar

from msgspec.structs import replace

from atoll.common.protocol.site import MARKS, PROBE_FAILED
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.core import LaunchCore
from atoll.launcher.engines.calls import EngineError, PartError, SeveralErrors
from atoll.launcher.log_excerpts import crash_excerpt
from atoll.launcher.node.part import Part
from atoll.launcher.outputs import OutputFolder
from atoll.launcher.parts import (
    Places,
    in_parallel,
    naming_errors,
    read_secrets,
    routes_to_syncer,
    with_earlier_setup,
    with_keys,
    with_relay,
)
from atoll.launcher.placement import PlaceSurvey
from atoll.launcher.relay import end_relay, saved_relay, set_relay, start_relay
from atoll.launcher.request import LaunchRequest
from atoll.launcher.rescue import LogLostError, rescue
from atoll.launcher.working_folder import pack_working_folder
from atoll.syncer.settings import SyncerSettings

T = TypeVar("T")
RELAYED = (
    "can't reach the syncer, so it connects through this machine, which has to stay on. After a "
    "reboot, {}"
)


class Announcer(Protocol):
    """Shows a message about a part or the run, with output below it (`Launch.say`)."""

    def __call__(self, name: str, what: str, output: str = "") -> None: ...


class Preparation:
    """Prepares the parts of one `atoll up`, and reports them and their states to `core`.

    The slow methods are generators, which yield a description of the current step for the display.
    """

    _survey: PlaceSurvey
    _settings: SyncerSettings

    def __init__(
        self, request: LaunchRequest, places: Places, core: LaunchCore, say: Announcer
    ) -> None:
        self._request, self._places, self._core, self._say = request, places, core, say
        self._run, self._folder = request.file.name, request.folder
        self._packed_folder: bytes | None = None
        self._problems: list[PartError] = []
        """The errors collected so far, which `_raise_problems` raises."""
        self._have_places_changed = False
        self.prepared: list[Part] = []
        """The parts whose files this command has begun to upload. A rollback removes them."""

    # ------------------------------------------------------------ the parts

    def make_parts(self) -> Iterator[str]:
        """Build the parts for the machines that the user has named, and check their places.

        Raises LogLostError if the syncer's state is lost, and the user hasn't agreed to a rescue.
        """
        request, folder = self._request, self._folder
        if folder.run_id in folder.earlier_ids:  # a rescue was interrupted: finish it
            folder.reset_for_new_id()
        request.check_folder()
        yield "checking the sites"
        self._survey = survey = PlaceSurvey(self._places, folder)
        survey.poll_named_and_earlier(request.file)
        place, why_lost = survey.place_syncer(request.file)
        self._make_and_check(place)
        # A new run goes on to set up the other machines, to report all problems at once.
        if not self._core.is_new or SYNCER not in self._core.parts:
            self._raise_problems()
        if why_lost:
            if not request.may_lose_log:
                raise LogLostError(why_lost, self._core.states)
            yield f"{why_lost}: fetching a site's copy of the model"
            survey.record_gone_as_left_off(request.file)
            rescue(self._run, folder, partial(self._say, ""))
            survey.refresh_found()
            self._make_and_check(place)
            self._raise_problems()
        self._announce(place)

    def _make_and_check(self, syncer_place: str) -> None:
        """Build the parts and hand them to the core, without those whose places fail the check."""
        request, core = self._request, self._core
        self._settings, parts = request.settings_and_parts(self._places, syncer_place)
        if self._is_left_off(syncer_place):
            parts[0] = with_earlier_setup(parts[0], self._places[syncer_place])
        revoked, secrets = request.revoked_sites(), read_secrets(request.file)
        digest = request.experiment.digest if request.experiment else ""
        for part in parts:
            site_fields = (
                {} if part.is_syncer else {"experiment": digest, "continues": core.continues}
            )
            core.put_parts([replace(part, secrets=secrets, **site_fields)])
        core.drop_parts(revoked)
        for name in revoked:
            self._say(name, f"is revoked, and left out. To take it back, add --reinvite {name}")
        places = dict.fromkeys(part.table.on for part in core.parts.values())
        self._survey.poll_once(places)
        failed = self._collecting_problems(self._check_place, places)
        core.drop_parts([name for name, part in core.parts.items() if part.table.on in failed])

    def _is_left_off(self, place: str) -> bool:
        """Whether `place` is a remote place that the run file no longer names."""
        return place not in (HERE, *self._survey.named_in(self._request.file))

    def _check_place(self, place: str) -> None:
        """Check that a place can run its parts, and tell the core what already runs there."""
        core, survey = self._core, self._survey
        parts = [part for part in core.parts.values() if part.table.on == place]
        with naming_errors(_names([part for part in parts if not part.is_syncer] or parts), place):
            if place in survey.unreachable:
                raise survey.unreachable[place]
            core.put_parts(self._places[place].check(parts))
            found = survey.found[place]
            if any(state.is_of_other_run(self._folder.run_ids) for state in found.values()):
                raise EngineError(
                    f"a run named {self._run!r} is already up there, but its folder isn't "
                    f"{self._folder.root}: pass that with --dir, use another name, or end that run "
                    f"with `atoll down {self._run} --site {place}`"
                )
        core.note_states({part.name: found[part.name] for part in parts if part.name in found})

    def _announce(self, syncer_place: str) -> None:
        """Show the command with its placeholders filled in, failed places, and a move of the
        syncer.
        """
        parts = self._core.parts.values()
        filled_in = {part.table.command: part.name for part in parts if MARKS in part.table.env}
        if filled_in:  # commands with placeholders. With `{site}`, each site's is different
            command, name = next(iter(filled_in.items()))
            self._say(name if len(filled_in) > 1 else "each site", "runs this command:", command)
        if self._problems:
            names = ", ".join(error.names for error in self._problems)
            self._say(names, "can't start. The other machines are checked too, before we say why")
        before = dict(self._survey.recorded).get(SYNCER, syncer_place)
        if before != syncer_place:
            self._say(SYNCER, f"moves from {before} to {syncer_place}")
        elif self._is_left_off(syncer_place):
            self._say(
                SYNCER, f"stays on {syncer_place}, which has the run's model: keep that machine"
            )

    def write_folder(self) -> None:
        """Bring the run's folder on this machine up to date, and give the parts their keys."""
        core, survey, parts = self._core, self._survey, list(self._core.parts.values())
        syncer_place, routes = parts[0].table.on, routes_to_syncer(parts, self._places)
        self._packed_folder = self._pack_folder() if core.has_remote_parts else None
        self._request.write_folder(self._settings, parts[0], core.has_remote_parts)
        places = tuple(dict.fromkeys(part.table.on for part in parts))
        self._have_places_changed = {*places} != {place for _, place in survey.recorded}
        for name, place in survey.save_parts([(part.name, part.table.on) for part in parts]):
            if name != SYNCER:
                self._say(
                    name, f"is left off, and {place} doesn't answer: the run goes on without it"
                )
        parts[0] = replace(parts[0], places=places)
        parts = with_keys(parts, routes, self._places[syncer_place])
        core.put_parts(map(self._request.adapt, parts))
        relay = saved_relay(self._folder)
        if relay is not None:
            self._use_relay(
                [
                    place
                    for place in relay.places
                    if place in places and relay.syncer_on == syncer_place
                ]
            )

    def _pack_folder(self) -> bytes:
        tables = [part.table for part in self._core.parts.values()]
        work = pack_working_folder(
            Path.cwd(), " ".join(f"{table.setup} {table.command}" for table in tables)
        )
        for path in work.withheld:
            fix = "pass on its values with --secret, or name it in --setup"
            self._say("run", f"keeps {path} here: {fix}")
        return work.packed

    # ------------------------------------------------------------ their machines

    def prepare(self, due: list[Part]) -> Iterator[str]:
        """Upload the files of the `due` parts to their places, and run the setup command."""
        if due:
            yield f"copying and setting up: {_names(due)}"
            self.prepared += due
            self._prepare_all(due, self._packed_folder)
        syncer = self._core.parts[SYNCER]
        if self._have_places_changed and syncer not in due:
            # Update the list of places in the syncer's files, which `atoll down` may rely on.
            self._prepare_all([syncer], None)
        self._raise_problems()

    def _prepare_all(self, parts: list[Part], work: bytes | None) -> None:
        """Prepare parts, uploading the packed working folder `work` unless it is None.

        Parts on the same machine take turns, because two setups may install into the same folder.
        """
        by_machine: dict[str, list[Part]] = {}
        for part in parts:
            by_machine.setdefault(self._places[part.table.on].syncer_on, []).append(part)

        def prepare(there: list[Part]) -> None:
            # The syncer is last, so that an error in a shared setup command names a site.
            for part in sorted(there, key=lambda part: part.is_syncer):
                with naming_errors(part.name, part.table.on):
                    self._places[part.table.on].prepare(part, work)

        # Machines may share a home directory, so the first machine installs before the others.
        machines = list(by_machine.values())
        self._collecting_problems(prepare, machines[:1])
        self._collecting_problems(prepare, machines[1:])

    def remove_left_off(self) -> Iterator[str]:
        """Stop and remove the parts that are no longer in the run, after fetching their files.

        Places that don't answer are skipped. The next `atoll up` or `atoll down` tries them again.
        """
        output = OutputFolder(self._run, self._folder.run_ids[0], partial(self._say, ""))
        for part in self._survey.unremoved():
            if part.on in self._survey.unreachable:
                continue
            yield f"removing {part.name} from {part.on}"
            try:
                sentences = self._survey.remove(part, output)
            except EngineError as error:
                self._say(
                    part.name, f"can't be removed from {part.on}, and may cost money: {error}"
                )
                continue
            has_files = (output.root / f"{part.name}.log").exists()
            where = f". Its log and its files are in {output.root}" if has_files else ""
            for sentence in (f"is removed from {part.on}{where}", *sentences):
                self._say(part.name, sentence)

    # ------------------------------------------------------------ their routes to the syncer

    def connect(self, sites: list[Part]) -> list[Part]:
        """Make sure that `sites`, and the sites that the syncer misses, can reach the running
        syncer.

        Sites that can't are switched to the relay if that may help. Returns the parts to start now:
        `sites`, and any others that were switched.
        """
        core, due = self._core, {part.name for part in sites}
        start_relay(self._folder)
        to_probe = [name for name in core.sites if name in (*due, *core.status.get("missing", ()))]
        failed = self._collecting_problems(self._probe, to_probe)
        if failed and self._may_relay_help():
            self._problems.clear()
            before = [name for name, part in core.parts.items() if part.is_relayed]
            self._use_relay(sorted({core.parts[name].table.on for name in (*before, *failed)}))
            start_relay(self._folder)
            relayed = (part for part in core.parts.values() if part.is_relayed)
            changed = [part for part in relayed if part.name not in before]
            self._prepare_all(changed, None)
            self._collecting_problems(self._probe, failed)
            due |= {part.name for part in changed}
        self._raise_problems()
        return [part for part in core.parts.values() if part.name in due]

    def _probe(self, name: str) -> None:
        """Test a site's connection to the syncer, from the site's machine."""
        part = self._core.parts[name]
        with naming_errors(name, part.table.on):
            self._places[part.table.on].probe(part)

    def _may_relay_help(self) -> bool:
        """Whether all collected errors are failed connection tests, and a relay is possible."""
        syncer = self._core.parts[SYNCER]
        if syncer.has_store or syncer.table.address:  # the user has chosen how sites connect
            return False
        can_forward = syncer.table.on == HERE or self._places[syncer.table.on].takes_tunnels
        return can_forward and all(error.exit_code == PROBE_FAILED for error in self._problems)

    def _use_relay(self, places: list[str]) -> None:
        """Route the sites at these places through this machine. With no places, end the relay."""
        if not places:
            end_relay(self._folder)
            return
        parts = self._core.parts
        port = set_relay(self._folder, parts[SYNCER], places, self._places).port
        for name, part in parts.items():
            if part.table.on in places and not (part.is_syncer or part.is_relayed):
                self._core.put_parts([with_relay(part, port)])
                self._say(name, RELAYED.format(self._request.repeat))

    # ------------------------------------------------------------ problems

    def _collecting_problems(self, function: Callable[[T], None], items: Collection[T]) -> list[T]:
        """Call `function` for all items in parallel, and collect the errors. Returns the failed
        items.
        """

        def attempt(item: T) -> PartError | None:
            try:
                function(item)
            except PartError as error:
                return error
            return None

        errors = in_parallel(attempt, items)
        self._problems += filter(None, errors)
        return [item for item, error in zip(items, errors, strict=True) if error]

    def _raise_problems(self) -> None:
        """Raise the collected errors, if there are any."""
        if len(self._problems) == 1:
            raise self._problems[0]
        for error in self._problems:
            if "\n" in error.output.strip():  # `SeveralErrors` only shows the last line
                self._say(error.names, "has printed:", crash_excerpt(error.output, ""))
        if self._problems:
            raise SeveralErrors(self._problems)


def _names(parts: list[Part]) -> str:
    return ", ".join(part.name for part in parts)
