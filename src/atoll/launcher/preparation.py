"""What `atoll up` does before it starts a part. Each step is safe to repeat.

    make_parts        see what each place has (`placement.py`), and whether it has room. If the log
                      is lost and the user agrees, fetch a site's copy (`rescue.py`)
    write_folder      the run's keys and settings, on this machine
    prepare           copy the working folder and Atoll, and run the setup
    remove_left_off   the parts whose places the command no longer has
    connect           see that each site reaches the syncer, if need be with `relay.py`

A problem at one place doesn't hide those at the others: they are raised together.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import partial
from pathlib import Path
from typing import Protocol, TypeVar

from msgspec.structs import replace

from atoll.common.protocol.site import MARKS, PROBE_FAILED
from atoll.launcher import parts as making
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.core import LaunchCore
from atoll.launcher.engines.calls import EngineError, PartError, SeveralErrors
from atoll.launcher.log_excerpts import crash_excerpt
from atoll.launcher.node.part import Part
from atoll.launcher.outputs import OutputFolder
from atoll.launcher.parts import Places, about, in_parallel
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
    """Shows a sentence about a part or the run, and what it has printed."""

    def __call__(self, name: str, what: str, output: str = "") -> None: ...


class Preparation:
    """Fills in the parts and the states of `core`. Its slow methods yield what they are doing."""

    _survey: PlaceSurvey
    _settings: SyncerSettings

    def __init__(
        self, request: LaunchRequest, places: Places, core: LaunchCore, say: Announcer
    ) -> None:
        self._request, self._places, self._core, self._say = request, places, core, say
        self._run, self._folder = request.file.name, request.folder
        self._work: bytes | None = None
        self._problems: list[PartError] = []
        self._have_places_changed = False
        self.prepared: list[Part] = []

    # ------------------------------------------------------------ the parts

    def make_parts(self) -> Iterator[str]:
        """Make the parts for the machines that the user has now, and check their places."""
        request, folder = self._request, self._folder
        if folder.run_id in folder.earlier_ids:  # a move was interrupted
            folder.give_up_id()
        request.check_folder()
        yield "checking the sites"
        self._survey = survey = PlaceSurvey(self._places, folder)
        survey.ask_all(request.file)
        on, why_lost = survey.place_syncer(request.file)
        self._make_and_check(on)
        # For a new run, the other machines are set up even so, to find all problems at once.
        if not self._core.is_new or SYNCER not in self._core.parts:
            self._raise_problems()
        if why_lost:
            if not request.may_lose_log:
                raise LogLostError(why_lost, self._core.states)
            yield f"{why_lost}: fetching a site's copy of the model"
            survey.give_up_silent(request.file)
            rescue(self._run, folder, partial(self._say, ""))
            survey.ask_again()
            self._make_and_check(on)
            self._raise_problems()
        self._say_plan(on)

    def _make_and_check(self, syncer_on: str) -> None:
        """Parts whose places have a problem are left out."""
        request, core = self._request, self._core
        self._settings, parts = request.settings_and_parts(self._places, syncer_on)
        if self._is_left_off(syncer_on):
            parts[0] = making.set_up_as_before(parts[0], self._places[syncer_on])
        revoked, secrets = request.revoked_sites(), making.secrets_of(request.file)
        digest = request.experiment.digest if request.experiment else ""
        for part in parts:
            of_sites = {} if part.is_syncer else {"experiment": digest, "continues": core.continues}
            core.parts[part.name] = replace(part, secrets=secrets, **of_sites)
        for name in revoked:
            del core.parts[name]
            self._say(name, f"is revoked, and left out. To take it back, add --reinvite {name}")
        places = dict.fromkeys(part.table.on for part in core.parts.values())
        self._survey.ask(places)
        failed = self._noting_problems(self._check, places)
        usable = (part for part in core.parts.values() if part.table.on not in failed)
        core.parts = {part.name: part for part in usable}

    def _is_left_off(self, on: str) -> bool:
        return on not in (HERE, *self._survey.named_in(self._request.file))

    def _check(self, on: str) -> None:
        """Check a place, and note what runs there."""
        core, survey = self._core, self._survey
        parts = [part for part in core.parts.values() if part.table.on == on]
        with about(_names([part for part in parts if not part.is_syncer] or parts), on):
            if on in survey.silent:
                raise survey.silent[on]
            core.parts.update({part.name: part for part in self._places[on].check(parts)})
            found = survey.found[on]
            if any(state.is_of_other_run(self._folder.run_ids) for state in found.values()):
                raise EngineError(
                    f"a run named {self._run!r} is already up there, but its folder isn't "
                    f"{self._folder.root}: pass that with --dir, use another name, or end that run "
                    f"with `atoll down {self._run} --site {on}`"
                )
        core.states.update({part.name: found[part.name] for part in parts if part.name in found})

    def _say_plan(self, syncer_on: str) -> None:
        parts = self._core.parts.values()
        marked = {part.table.command: part.name for part in parts if MARKS in part.table.env}
        if marked:  # with `{site}`, they differ
            command, name = next(iter(marked.items()))
            self._say(name if len(marked) > 1 else "each site", "runs this command:", command)
        if self._problems:
            names = ", ".join(error.names for error in self._problems)
            self._say(names, "can't start. The other machines are checked too, before we say why")
        before = dict(self._survey.recorded).get(SYNCER, syncer_on)
        if before != syncer_on:
            self._say(SYNCER, f"moves from {before} to {syncer_on}")
        elif self._is_left_off(syncer_on):
            self._say(SYNCER, f"stays on {syncer_on}, which has the run's model: keep that machine")

    def write_folder(self) -> None:
        """Bring the run's folder up to date, and give the parts their keys."""
        core, survey, parts = self._core, self._survey, list(self._core.parts.values())
        syncer_on, ways = parts[0].table.on, making.ways_of(parts, self._places)
        self._work = self._pack_work() if core.has_remote_parts else None
        self._request.write_folder(self._settings, parts[0], core.has_remote_parts)
        places = tuple(dict.fromkeys(part.table.on for part in parts))
        self._have_places_changed = {*places} != {on for _, on in survey.recorded}
        for name, on in survey.record([(part.name, part.table.on) for part in parts]):
            if name != SYNCER:
                self._say(name, f"is left off, and {on} doesn't answer: the run goes on without it")
        parts[0] = replace(parts[0], places=places)
        parts = making.with_keys(parts, ways, self._places[syncer_on])
        core.parts = {part.name: self._request.adapt(part) for part in parts}
        relay = saved_relay(self._folder)
        if relay is not None:
            self._relay(
                [on for on in relay.places if on in places and relay.syncer_on == syncer_on]
            )

    def _pack_work(self) -> bytes:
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
        """Bring these parts to their places."""
        if due:
            yield f"copying and setting up: {_names(due)}"
            self.prepared += due
            self._prepare_all(due, self._work)
        syncer = self._core.parts[SYNCER]
        if self._have_places_changed and syncer not in due:  # `down` may ask it for them
            self._prepare_all([syncer], None)
        self._raise_problems()

    def _prepare_all(self, parts: list[Part], work: bytes | None) -> None:
        """In turn at each machine, because two setups may install into one folder."""
        by_machine: dict[str, list[Part]] = {}
        for part in parts:
            by_machine.setdefault(self._places[part.table.on].syncer_on, []).append(part)

        def prepare(there: list[Part]) -> None:
            for part in sorted(there, key=lambda part: part.is_syncer):  # an error names a site
                with about(part.name, part.table.on):
                    self._places[part.table.on].prepare(part, work)

        # Machines may also share a home folder, so the first one is alone.
        machines = list(by_machine.values())
        self._noting_problems(prepare, machines[:1])
        self._noting_problems(prepare, machines[1:])

    def remove_left_off(self) -> Iterator[str]:
        """Those that don't answer are tried again by the next `up`, and by `down`."""
        output = OutputFolder(self._run, self._folder.run_ids[0], partial(self._say, ""))
        for part in self._survey.unremoved():
            if part.on in self._survey.silent:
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

    # ------------------------------------------------------------ their ways to the syncer

    def connect(self, sites: list[Part]) -> list[Part]:
        """See to it that these sites and the missing ones reach the syncer, which is running.
        Returns all that have to be started now.
        """
        core, due = self._core, {part.name for part in sites}
        start_relay(self._folder)
        in_doubt = [name for name in core.sites if name in (*due, *core.status.get("missing", ()))]
        failed = self._noting_problems(self._probe, in_doubt)
        if failed and self._may_relay_help():
            self._problems.clear()
            before = [name for name, part in core.parts.items() if part.is_relayed]
            self._relay(sorted({core.parts[name].table.on for name in (*before, *failed)}))
            start_relay(self._folder)
            relayed = (part for part in core.parts.values() if part.is_relayed)
            changed = [part for part in relayed if part.name not in before]
            self._prepare_all(changed, None)
            self._noting_problems(self._probe, failed)
            due |= {part.name for part in changed}
        self._raise_problems()
        return [part for part in core.parts.values() if part.name in due]

    def _probe(self, name: str) -> None:
        part = self._core.parts[name]
        with about(name, part.table.on):
            self._places[part.table.on].probe(part)

    def _may_relay_help(self) -> bool:
        syncer = self._core.parts[SYNCER]
        if syncer.has_store or syncer.table.address:  # the user has chosen the way
            return False
        can_forward = syncer.table.on == HERE or self._places[syncer.table.on].takes_tunnels
        return can_forward and all(error.exit_code == PROBE_FAILED for error in self._problems)

    def _relay(self, places: list[str]) -> None:
        """Have the sites at these places reach the syncer through this machine."""
        if not places:
            end_relay(self._folder)
            return
        parts = self._core.parts
        port = set_relay(self._folder, parts[SYNCER], places, self._places).port
        for name, part in parts.items():
            if part.table.on in places and not (part.is_syncer or part.is_relayed):
                parts[name] = making.relayed(part, port)
                self._say(name, RELAYED.format(self._request.repeat))

    # ------------------------------------------------------------ problems

    def _noting_problems(self, function: Callable[[T], None], items: Collection[T]) -> list[T]:
        """Call a function for all items at once. Returns those for which it has failed."""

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
        if len(self._problems) == 1:
            raise self._problems[0]
        for error in self._problems:
            if "\n" in error.output.strip():  # the last line is in the table
                self._say(error.names, "has printed:", crash_excerpt(error.output, ""))
        if self._problems:
            raise SeveralErrors(self._problems)


def _names(parts: list[Part]) -> str:
    return ", ".join(part.name for part in parts)
