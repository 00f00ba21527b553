"""Finds a run's parts at their places, for `atoll down`, `atoll logs` and `atoll export`.

Any one place that has the syncer is enough to find the whole run, because the syncer's part lists
the other places and holds the run's keys. A place that doesn't answer is noted, and isn't an error.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from atoll.core.settings import SettingsError
from atoll.launch.engines.calls import EngineError
from atoll.launch.parts import Places, at_once
from atoll.launch.up import recorded_places
from atoll.links.endpoint import find_invite
from atoll.node.part import Part, PartState
from atoll.protocol.invite import INVITE, Invite, invite_in
from atoll.protocol.passes import ANYBODY, Role, Secret
from atoll.runs.run_folder import RunFolder, folders_here, invite_at
from atoll.runs.sites import HERE, SYNCER
from atoll.runs.watcher import Watcher


@dataclass
class FoundRun:
    """A run, as found at its places. See `found_run`."""

    name: str
    folder: RunFolder
    store: str = ""
    found: dict[str, dict[str, PartState]] = field(default_factory=dict)
    """The parts at each place that has answered."""
    left: dict[str, str] = field(default_factory=dict)
    """The places where something may be left, and why."""
    syncer: Part | None = None

    def __post_init__(self) -> None:
        self.places = Places(self.name, self.folder)
        self._recorded = recorded_places(self.folder)
        self.syncer_on = dict(self._recorded).get(SYNCER, "")

    def find(self, known: Iterable[str]) -> None:
        """Look at these places, and at every other that the run may use."""
        self._ask_places([*known, *(on for _, on in self._recorded)])
        for on in [on for on, parts in self.found.items() if SYNCER in parts]:
            with self.noting(on):
                self.syncer = self.syncer or self.places[on].read_syncer()
                self.syncer_on = self.syncer_on or on
        if self.syncer is not None:
            if self.folder.run_id not in ("", self.syncer.run_id):
                raise SettingsError(
                    f"the run {self.name!r} on {self.syncer.table.on} isn't the one in "
                    f"{self.folder.root}. To end it anyway, use --dir with a folder that is empty"
                )
            self.syncer_on = self.syncer.table.on
            self._ask_places([self.syncer_on, *self.syncer.places])
        if not (any(self.found.values()) or self.left or self.folder.invite.exists()):
            others = [folder.root.name for folder in folders_here()]
            where = " or on ".join([str(self.folder.root), *self.found])
            fix = "pass its file, its --dir, or the place of its syncer with --site"
            if others:
                fix += f". The runs here are: {', '.join(others)}"
            raise SettingsError(f"there is no run {self.name!r} in {where}: {fix}")

    def _ask_places(self, places: Iterable[str]) -> None:
        def ask(on: str) -> None:
            with self.noting(on):
                self.found[on] = self.places[on].states()

        at_once(ask, [on for on in dict.fromkeys(places) if on not in (*self.found, *self.left)])

    @contextmanager
    def noting(self, on: str) -> Iterator[None]:
        """Note an engine's error, and go on."""
        try:
            yield
        except EngineError as error:
            self.left.setdefault(on, str(error))

    def parts(self) -> dict[str, tuple[str, PartState]]:
        """The place and the state of each part. Places with one home directory see each other's."""
        found: dict[str, tuple[str, PartState]] = {}
        for on, states in self.found.items():
            for name, state in states.items():
                if name not in found or state.is_active or (name, on) in self._recorded:
                    found[name] = (on, state)
        return found

    def names_at(self, on: str) -> list[str]:
        """The parts that are, or should be, at a place."""
        recorded = (name for name, place in self._recorded if place == on)
        return list(dict.fromkeys([*self.found.get(on, ()), *recorded]))

    def state_now(self, name: str, on: str) -> PartState:
        """Look at a part again. Raises EngineError."""
        return self.places[on].states().get(name, PartState("stopped"))

    @property
    def is_by_hand(self) -> bool:
        """Whether the user has started its syncer and sites, so that no engine knows them."""
        return self.folder.invite.exists() and not self.folder.places.exists()

    def invite(self) -> Invite | None:
        """The run's invite, as an operator if its secret can be found."""
        if self.folder.invite.exists():
            return invite_at(self.folder.root)
        if self.syncer is not None:
            invite = invite_in(self.syncer.files[INVITE].encode(), Path(INVITE))
            secret = Secret(self.syncer.files["keys/secret"])
            return invite.with_pass(secret, ANYBODY, Role.OPERATOR)
        return find_invite(self.store) if self.store else None

    @contextmanager
    def reaching(self, invite: Invite) -> Iterator[Watcher]:
        """A context in which this machine can talk to the syncer."""
        with ExitStack() as stack:
            if not invite.store and self.syncer is not None:
                address = stack.enter_context(self.places[self.syncer_on].reach(self.syncer.port))
                invite = replace(invite, addresses=(address,))
            is_log_here = self.syncer_on in ("", HERE) and self.folder.invite.exists()
            yield Watcher(invite, self.folder.blobs() if is_log_here and not invite.store else None)


@contextmanager
def found_run(name: str, folder: RunFolder, known: list[str], store: str) -> Iterator[FoundRun]:
    """Find a run's parts. Raises SettingsError if there is no trace of it."""
    run = FoundRun(name, folder, store)
    with closing(run.places):
        run.find(known)
        yield run
