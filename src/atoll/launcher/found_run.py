"""Finds the parts of an existing run, for `atoll down`, `logs`, `export`, `watch` and `ls`.

A *part* is the syncer or a site, and its *place* (`on` in the run file) is the machine or cluster
where it was started, such as "ssh://me@box". A place that doesn't answer is recorded in
`FoundRun.failed_places`, and isn't an error.

Only what the user has typed is contacted (`config/allowlist.py`). The run's folder and the syncer's
files may name more, and `FoundRun.refuse_untyped` then says what the user could add.

A *store* is a bucket or shared folder that holds the run. An *invite* has the syncer's address (or
the store) and the credentials for it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from atoll.common.links.endpoint import invite_in_store
from atoll.common.protocol.invite import Invite
from atoll.common.watcher import Watcher
from atoll.core.settings import SettingsError
from atoll.launcher.config.allowlist import UntypedStoreError, site_options_for
from atoll.launcher.config.launch_record import PartAt
from atoll.launcher.config.lookup import folders_here, invite_at
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.engines.answers import operators_invite
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.node.part import Part, PartState
from atoll.launcher.places import Places, in_parallel
from atoll.launcher.syncer_access import reaching


class FoundPart(NamedTuple):
    """Where a part was found, and in which state."""

    place: str
    state: PartState


@dataclass
class FoundRun:
    """A run and the parts of it that were found. Create it with `found_run`."""

    name: str
    folder: RunFolder
    store: str = ""
    """The run's bucket or shared folder, if the user has named one."""
    discards: bool = False
    """Whether the run is only to be cleared. No machine can prevent that with false records."""
    parts_by_place: dict[str, dict[str, PartState]] = field(default_factory=dict)
    """For each place that has answered, the state of each part there, by name."""
    failed_places: dict[str, str] = field(default_factory=dict)
    """The error of each place that couldn't be accessed. Parts may be left running there."""
    syncer: Part | None = None
    """The syncer's description, including the run's keys, if it could be read from its place."""

    def __post_init__(self) -> None:
        self.places = Places(self.name, self.folder)
        """Each place's *engine*: the object that accesses it."""
        self._recorded: list[PartAt] = []
        """The parts that `atoll up` has recorded in the run's folder."""
        self._foreign_parts: dict[PartAt, PartState] = {}
        """The parts that were found, but aren't this run's."""
        self.syncer_place = ""
        """The syncer's place; empty if it is unknown."""

    def find(self, named_places: Iterable[str]) -> None:
        """Poll the places that the user has named, and those recorded by `atoll up`.

        Call it again to refresh. Raises SettingsError if there is no trace of the run.
        """
        self.parts_by_place = {}
        self.failed_places = {}
        self._recorded = list(self.folder.record.parts)
        recorded_at = [part.place for part in self._recorded]
        distinct_places = dict.fromkeys([*named_places, *recorded_at])
        in_parallel(self._poll, distinct_places)
        forgotten_places = self._forget_silent_dropped_places()
        place_of_part = {part.name: part.place for part in self._recorded}
        self.syncer_place = place_of_part.get(SYNCER, "")
        # If the syncer's place may have been forgotten, any syncer that we find is an old one.
        is_syncer_needed = not (self.discards and self.folder.invite.exists())
        if is_syncer_needed and (self.syncer_place or not forgotten_places):
            self._find_syncer()
        self._forget_foreign_parts()
        has_found_part = any(self.parts_by_place.values())
        if not (has_found_part or self.failed_places or self.folder.invite.exists()):
            raise self._not_found_error()

    def refresh(self) -> None:
        """Poll the places that `atoll up` has recorded, and no others. See `find`."""
        self.find(named_places=[])

    def _forget_silent_dropped_places(self) -> set[str]:
        """Forget and return the places that don't answer, and that the user has dropped.

        The run's folder lists a part as *left off* once the user no longer names its place. Such
        places are no longer in the run, so their silence is no error.
        """
        left_off = {part.part_at for part in self.folder.record.left_off}
        gone = {
            part.place
            for part in self._recorded
            if part.place in self.failed_places and part in left_off
        }
        self._recorded = [part for part in self._recorded if part.place not in gone]
        self.failed_places = {
            place: why for place, why in self.failed_places.items() if place not in gone
        }
        return gone

    def _forget_foreign_parts(self) -> None:
        """Forget the parts that have another run's ID, or that `atoll up` didn't start there."""
        # A run has several IDs if it has lost its log. Without its folder, we take the syncer's ID.
        run_ids = self.folder.run_ids or ([self.syncer.run_id] if self.syncer else [])
        recorded_at = {part.place for part in self._recorded}
        for place, states in self.parts_by_place.items():
            for name, state in list(states.items()):
                is_unrecorded = place in recorded_at and PartAt(name, place) not in self._recorded
                if is_unrecorded or (run_ids and state.is_of_other_run(run_ids)):
                    self._foreign_parts[PartAt(name, place)] = states.pop(name)

    @property
    def places_with_foreign_parts(self) -> list[str]:
        """Where parts don't count as this run's. If a machine has lied, they may be after all."""
        # Places that share a home directory see each other's parts.
        own = {(name, state.stamp) for name, state in self.states().items()}
        left_off = {part.part_at for part in self.folder.record.left_off if not part.is_removed}
        foreign = (
            part.place
            for part, state in self._foreign_parts.items()
            if (part.name, state.stamp) not in own and part not in left_off
        )
        return list(dict.fromkeys(foreign))

    def _not_found_error(self) -> SettingsError:
        others = [folder.root.name for folder in folders_here()]
        where = " or on ".join([str(self.folder.root), *self.parts_by_place])
        fix = "pass its file, its --dir, or the place of its syncer with --site"
        if Path(f"{self.name}-output").is_dir():  # `atoll down` leaves this folder
            fix = f"it may be down already, see {self.name}-output. If not, {fix}"
        if others:
            fix += f". The runs here are: {', '.join(others)}"
        return SettingsError(f"there is no run {self.name!r} in {where}: {fix}")

    def _find_syncer(self) -> None:
        """Set `syncer` and `syncer_place` from the syncer's files, if a place has them."""
        places = [place for place, parts in self.parts_by_place.items() if SYNCER in parts]
        if self.syncer_place:  # only trust the recorded place, so that no site can pose as syncer
            places = [place for place in places if place == self.syncer_place]
        syncer_parts: dict[str, Part] = {}
        for place in places:
            with suppress(EngineError) if self.discards else self.recording_errors(place):
                part = self.places[place].read_syncer()
                if part is not None:
                    syncer_parts[place] = part
        if not syncer_parts:
            return
        if len({part.run_id for part in syncer_parts.values()}) > 1:
            raise SettingsError(
                f"{' and '.join(syncer_parts)} have different runs named {self.name!r}. Nothing "
                "proves either right, so name only one run's machines"
            )
        # Places that share a home directory all see the part. Prefer the place that it names.
        # `table` is the part's table in the run file.
        at_own_place = [place for place, part in syncer_parts.items() if part.table.on == place]
        place = at_own_place[0] if at_own_place else next(iter(syncer_parts))
        part = syncer_parts[place]
        if part.run_id in self.folder.record.earlier_ids:
            return  # its log was lost, and the run has gone on with a new ID (`rescue.py`)
        if self.folder.run_id not in ("", part.run_id):  # "" if this machine has no such folder
            raise SettingsError(
                f"the run {self.name!r} on {place} isn't the one in {self.folder.root}. To end it "
                "anyway, use --dir with a folder that is empty"
            )
        self.syncer, self.syncer_place = part, place

    def _poll(self, place: str) -> None:
        with self.recording_errors(place):
            self.parts_by_place[place] = self.places[place].states()

    @contextmanager
    def recording_errors(self, place: str) -> Iterator[None]:
        """Catch an EngineError in this context, and record it in `failed_places` for `place`."""
        try:
            yield
        except EngineError as error:
            self.failed_places.setdefault(place, str(error))

    def parts(self) -> dict[str, FoundPart]:
        """The place and the state of each part, by name.

        Places that share a home directory see each other's parts. Then the place where the part is
        active wins.
        """
        found: dict[str, FoundPart] = {}
        for place, states in self.parts_by_place.items():
            for name, state in states.items():
                if name not in found or state.is_active:
                    found[name] = FoundPart(place, state)
        return found

    def states(self) -> dict[str, PartState]:
        """The state of each part, by name."""
        return {name: part.state for name, part in self.parts().items()}

    def names_at(self, place: str) -> list[str]:
        """The names of the parts that were found at a place, or are recorded for it."""
        recorded = (part.name for part in self._recorded if part.place == place)
        names = dict.fromkeys([*self.parts_by_place.get(place, ()), *recorded])
        return [name for name in names if PartAt(name, place) not in self._foreign_parts]

    def state_now(self, name: str, place: str) -> PartState:
        """Poll a part's place for its current state. Raises EngineError."""
        return self.places[place].states().get(name, PartState("stopped"))

    @property
    def is_by_hand(self) -> bool:
        """Whether the user has started the syncer and the sites manually, without `atoll up`."""
        return self.folder.invite.exists() and not self.folder.is_launched

    def invite(self) -> Invite | None:
        """The run's invite, with an operator's rights if the run's secret is available.

        Returns None if no invite can be found. Raises UntypedStoreError.
        """
        if self.folder.invite.exists():
            return invite_at(self.folder.root)
        if self.syncer is not None:
            return self.folder.allowlist.checked(operators_invite(self.syncer))
        if self.store:
            invite = replace(invite_in_store(self.store), run=self.name)
            return self.folder.allowlist.checked(invite)
        return None

    @property
    def untyped_places(self) -> list[str]:
        """The places that the run uses if its records are true, but that the user hasn't typed."""
        if self.syncer is None or self.folder.invite.exists():
            return self.folder.untyped_places
        allowlist = self.folder.allowlist
        return [place for place in self.syncer.places if not allowlist.allows("place", place)]

    def refuse_untyped(self) -> None:
        """Raise SettingsError if ending the run would leave out a place, or its store."""
        options = [site_options_for(self.untyped_places)]
        try:
            self.invite()
        except UntypedStoreError as error:
            options.append(error.option)
        if any(options):
            source = self.syncer_place if self.syncer else "its machines"
            raise SettingsError(
                f"the records from {source} say that the run also uses other places. If these are "
                f"yours, add them to this command: {' '.join(options).strip()}"
            )

    def open_watcher(self, invite: Invite) -> AbstractContextManager[Watcher]:
        """A context with a `Watcher`, which polls the syncer for the run's status."""
        if self.syncer is not None:
            return reaching(self.places[self.syncer_place], self.syncer, invite)
        # Without the syncer's part, we can't open a tunnel to it, so use the invite as it is. If
        # the syncer saves its files in the run's folder, the watcher can read those as well.
        is_log_here = self.syncer_place in ("", HERE) and self.folder.invite.exists()
        saved_files = self.folder.blobs() if is_log_here and not invite.store else None
        return nullcontext(Watcher(invite, saved_files))


@contextmanager
def found_run(
    name: str, folder: RunFolder, named_places: list[str], store: str, discards: bool = False
) -> Iterator[FoundRun]:
    """Find a run's parts, and close the connections to their places afterwards.

    Raises SettingsError if there is no trace of the run.
    """
    run = FoundRun(name, folder, store, discards)
    with closing(run.places):
        run.find(named_places)
        yield run
